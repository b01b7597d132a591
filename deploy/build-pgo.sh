#!/usr/bin/env bash
# Builds raftkvd with profile-guided optimisation, and puts it into target/pgo with the other programs.
# To package them: RAFTKV_BIN=target/pgo deploy/package.sh
#
# Usage: [RAFTKV_BIN=DIR] deploy/build-pgo.sh [--packaged]
#
# --packaged builds the raftkvd that release.sh ships: compiled with the tools of cross.sh, stripped,
# and with a profile for Lua's C code too. RAFTKV_BIN saves building rkv-cli and rkv-bench.
#
# It needs `rustup component add llvm-tools`. The profile comes from a short run of bench/run, which
# names each workload that it skips for lack of a program. Code that no workload runs gains nothing,
# so install BullMQ, Valkey and wrk first; see docs/BENCHMARKS.md.
# No workload covers TLS or the proxy.
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

fail() {
  echo "$*" >&2
  exit 1
}

case $* in
  '') is_packaged=false ;;
  --packaged) is_packaged=true ;;
  *) echo "usage: deploy/build-pgo.sh [--packaged]" >&2 && exit 2 ;;
esac
host=$(rustc --print host-tuple)
llvm=$(rustc --print sysroot)/lib/rustlib/$host/bin
[ -x "$llvm/llvm-profdata" ] || fail "llvm-profdata is missing; run: rustup component add llvm-tools"
find_binaries dist
cd "$repository"
out=$repository/target/pgo
training=$out/training
built=$out/build/$host/dist
rm -rf "$training" "$out/raftkvd"
install -Dt "$out" "$RAFTKV_BIN"/{rkv-cli,rkv-bench}
install -Dt "$training" "$RAFTKV_BIN"/{rkv-cli,rkv-bench}

# With --target, RUSTFLAGS does not apply to build scripts.
command=(build --target "$host") instrument=-Cprofile-generate profiles_lua=false
if $is_packaged; then
  source deploy/cross.sh
  use_cross_tools "$host"
  export CARGO_PROFILE_DIST_DEBUG=false
  command=(zigbuild --target "$host.$oldest_glibc")
  # Zig rejects the argument with which rustc links the profiler. That build runs only on this machine.
  instrument+=" -Clinker=cc"
  # C and Rust share one profile, whose format depends on the major version of LLVM.
  version=$(rustc -vV | sed -n 's/^LLVM version: \([0-9]*\).*/\1/p')
  if [[ $("$CARGO_ZIGBUILD_PYTHON_PATH" -m ziglang cc --version) = *"clang version $version."* ]]; then
    profiles_lua=true
  else
    echo "warning: Lua gets no profile; choose a Zig with LLVM $version in deploy/cross-requirements.txt" >&2
  fi
fi

# Usage: build RUST_FLAGS C_FLAGS
build() {
  local settings=("RUSTFLAGS=${RUSTFLAGS:-} $1" CARGO_PROFILE_DIST_STRIP=none)
  if $profiles_lua; then
    # By default, a static function's name includes its directory, which differs between the builds.
    settings+=("CFLAGS=${CFLAGS:-} $2 -mllvm -static-func-full-module-prefix=false")
  fi
  env "${settings[@]}" cargo "${command[@]}" --locked --profile dist --bin raftkvd --target-dir "$out/build"
}

# Prints the mangled names of this project's functions that occur in the input. A crate's name
# follows its length, as in `6raftkv` and `9raftkv_kv`.
own_symbols() { grep -oE '\b_(ZN|R)[^ :;]*[0-9]raftkv[^ :;]*' | sort -u; }

# The only other C code is ring's. A profile could add branches to its constant-time functions.
echo 'src:*/out/l*.c' >"$training/lua-files"
build "$instrument" "-fprofile-generate -fprofile-list=$training/lua-files"
install -t "$training" "$built/raftkvd"
LLVM_PROFILE_FILE=$training/profiles/%m.profraw bench/run --quick --jobs 10000 --servers raftkv \
  --groups recommended,queues,headline,followers,http,script,collections \
  --tools "$training" --out "$training/results"
"$llvm/llvm-profdata" merge --text -o - "$training/profiles" | own_symbols >"$training/symbols" ||
  fail "the training run wrote no profile of raftkvd to $training/profiles"
# A sparse profile omits the functions that never ran. LLVM would optimise them for size, which makes
# some loops several times slower. In a large program, preventing that also takes -pgso-cold-code-only.
"$llvm/llvm-profdata" merge --sparse -o "$training/merged" "$training/profiles"
# Cargo rebuilds only if the flag changes, so the file is named after its contents.
profile=$training/$(cksum <"$training/merged" | cut -d' ' -f1).profdata
mv "$training/merged" "$profile"
build "-Cprofile-use=$profile -Cllvm-args=-pgso-cold-code-only" "-fprofile-use=$profile"

# LLVM finds a function's profile by name, and silently ignores a miss. Rust's names include a hash of
# the build's settings, so either none of them match, or all but those that the optimiser renamed.
symbols=$("$llvm/llvm-nm" "$built/raftkvd" | grep -i ' t ' | own_symbols)
total=$(wc -l <<<"$symbols")
matched=$(comm -12 - "$training/symbols" <<<"$symbols" | wc -l)
echo "the profile matches $matched of $total Rust functions" >&2
[ $((2 * matched)) -gt "$total" ] ||
  fail "the profile was ignored: symbol hashes differ; use the same toolchain and settings for both builds"
if $profiles_lua; then
  lua=$(find "$built/build" -name liblua.a -printf '%T@ %p\n' | sort -n | tail -n 1 | cut -d' ' -f2-)
  # Only a profile moves a static function into one of these sections.
  "$llvm/llvm-objdump" --syms "$lua" | grep -E ' l +F \.text\.(hot|unlikely)\.' >/dev/null ||
    fail "the profile was ignored for $lua; compare its function names with those in $profile"
fi

install -t "$out" "$built/raftkvd"
if $is_packaged; then
  "$llvm/llvm-strip" "$out/raftkvd"
fi
echo "$out"
