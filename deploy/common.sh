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
