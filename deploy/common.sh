# shellcheck shell=bash
# Sourced by the scripts in this directory.

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/..")

# Makes RAFTKV_BIN an absolute directory of binaries. If it is unset, builds them with profile $1.
find_binaries() {
  if [ -z "${RAFTKV_BIN:-}" ]; then
    cargo build --manifest-path "$repository/Cargo.toml" --locked --profile "$1" \
      --bin raftkvd --bin rkv-cli --bin rkv-bench
    RAFTKV_BIN=${CARGO_TARGET_DIR:-$repository/target}/${1/#dev/debug}
  fi
  RAFTKV_BIN=$(realpath -e "$RAFTKV_BIN")
  export RAFTKV_BIN
}

# Writes the third-party licences for target $1 into directory $2. A package for local use may lack
# them, because collecting them needs Python and the documentation of the Rust toolchain.
collect_licenses() {
  local file=$2/THIRD-PARTY-LICENSES.txt
  "$repository/deploy/licenses.py" "$1" >"$file" && return
  rm "$file"
  [ -z "${RAFTKV_TARGET:-}" ] || return 1
  echo "warning: the third-party licences are missing, so do not distribute this build" >&2
}
