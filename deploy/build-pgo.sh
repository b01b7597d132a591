#!/usr/bin/env bash
# Builds raftkvd with profile-guided optimisation, and puts it into target/pgo with the other programs.
# To package them: RAFTKV_BIN=target/pgo deploy/package.sh
#
# It needs `rustup component add llvm-tools`. The profile comes from a short run of bench/run, which
# names each workload that it skips for lack of a program. Code that no workload runs is optimised
# for size, so install BullMQ, Valkey and wrk first; see docs/BENCHMARKS.md.
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

host=$(rustc --print host-tuple)
profdata=$(rustc --print sysroot)/lib/rustlib/$host/bin/llvm-profdata
if [ ! -x "$profdata" ]; then
  echo "llvm-profdata is missing; run: rustup component add llvm-tools" >&2
  exit 1
fi
find_binaries dist
cd "$repository"
out=$repository/target/pgo
training=$out/training
rm -rf "$training" "$out/raftkvd"
install -Dt "$out" "$RAFTKV_BIN"/{rkv-cli,rkv-bench}
install -Dt "$training" "$RAFTKV_BIN"/{rkv-cli,rkv-bench}

# With --target, the flag does not apply to build scripts.
build() {
  RUSTFLAGS="${RUSTFLAGS:-} $1" cargo build --locked --profile dist --bin raftkvd \
    --target "$host" --target-dir "$out/build"
  install -t "$2" "$out/build/$host/dist/raftkvd"
}

build -Cprofile-generate "$training"
LLVM_PROFILE_FILE=$training/profiles/%m.profraw bench/run --quick --jobs 10000 --servers raftkv \
  --groups queues,headline,followers,http,script,collections \
  --tools "$training" --out "$training/results"
# Cargo rebuilds only if the flag changes, so the file is named after its contents.
"$profdata" merge -o "$training/merged" "$training/profiles"
profile=$training/$(cksum <"$training/merged" | cut -d' ' -f1).profdata
mv "$training/merged" "$profile"
build "-Cprofile-use=$profile" "$out"
echo "$out"
