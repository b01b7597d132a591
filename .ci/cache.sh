# shellcheck shell=bash
# Builds that all clones share through the user's cache. common.sh sources this file.
#
# The cache holds only the previous release and the artifacts of dependencies, never those of this
# checkout. Each entry is an archive with a checksum, so a damaged one is built again.

cache=${XDG_CACHE_HOME:-~/.cache}/raftkv

# Usage: restore_cached NAME DIRECTORY. Moves the entry's files there, or fails and changes nothing.
restore_cached() {
  local unpacked status=0
  [ -f "$cache/$1.tar.gz" ] && mkdir -p "$2" && unpacked=$(mktemp -d -p "$2") || return
  if ! { tar -xzf "$cache/$1.tar.gz" -C "$unpacked" && mv "$unpacked"/* "$2"; }; then
    rm -f "$cache/$1.tar.gz"
    status=1
  fi
  rm -rf "$unpacked"
  return "$status"
}

# Usage: save_cached NAME TAR_ARGUMENT ... A cache that cannot be written only costs time.
save_cached() {
  local partial=$cache/$1.partial-$BASHPID
  if ! { mkdir -p "$cache" && tar -cf "$partial" -I 'gzip -1' --format=posix "${@:2}" &&
    mv "$partial" "$cache/$1.tar.gz"; }; then
    rm -f "$partial"
    echo "cannot write $cache/$1.tar.gz; the next run will build it again"
  fi
}

# Cargo checks each artifact against its version, flags and compiler, but not against the C compiler.
dependencies_entry() {
  printf 'dependencies-%.16s' \
    "$({ rustc -vV && cc --version && cat Cargo.{toml,lock} fuzz/Cargo.lock; } | sha256sum)"
}

restore_dependencies() {
  if [ ! -e target/debug ] && [ ! -e target/lint ] && restore_cached "$(dependencies_entry)" target; then
    echo "The dependencies come from $cache."
  fi
}

# Without the fingerprints of this package, Cargo builds all of its targets again.
save_dependencies() {
  local entry
  entry=$(dependencies_entry)
  [ ! -f "$cache/$entry.tar.gz" ] || return 0
  rm -f "$cache"/dependencies-*.tar.gz
  save_cached "$entry" -C target --exclude={incremental,examples,doc} \
    --exclude={,lib}{raftkv,rkv[-_],library-,system-}'*' debug lint
}

# Usage: build_released COMMIT. Puts raftkvd and rkv-cli of a released commit into
# target/released/COMMIT.
build_released() {
  local released=$PWD/target/released/$1 setting options=()
  local entry=release-$1 source=$released/source
  rm -rf "$released"
  if restore_cached "$entry" "$released"; then return; fi
  mkdir -p "$source/target"
  git archive "$1" | tar -x -C "$source"
  # It starts from a copy of our dependencies, which it can use only with our profiles.
  if [ -d target/debug ]; then
    tar -c -C target --format=posix --exclude={incremental,examples} --exclude={,lib}raftkv'*' debug |
      tar -x -C "$source/target"
  fi
  {
    git show "$1:Cargo.toml" | awk '/^\[/ { is_profile = /^\[profile[].]/ } !is_profile'
    awk '/^\[/ { is_profile = /^\[profile[].]/ } is_profile' Cargo.toml
  } >"$source/Cargo.toml"
  # It must behave like the shipped build.
  for setting in opt-level=1 debug-assertions=false overflow-checks=false; do
    options+=(--config "profile.dev.package.raftkv.$setting")
  done
  cargo build --quiet --locked --manifest-path "$source/Cargo.toml" --target-dir "$source/target" \
    "${options[@]}" --bin raftkvd --bin rkv-cli
  install "$source"/target/debug/{raftkvd,rkv-cli} "$released"
  rm -rf "$source"
  save_cached "$entry" -C "$released" raftkvd rkv-cli
}
