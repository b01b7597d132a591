#!/usr/bin/env bash
# Builds tarballs and Debian packages for Linux with glibc 2.28 or later, and their checksums, in
# target/packages/release. Needs Linux, rustup, python3 with venv, and xz. It installs its other
# tools in target.
#
# The raftkvd for this machine's architecture is profile-guided. See build-pgo.sh for the optional
# programs that train it.
#
# Usage: deploy/release.sh
set -euo pipefail
cd "$(dirname "$0")/.."
source deploy/cross.sh

if [ $# -gt 0 ]; then
  echo "usage: deploy/release.sh" >&2
  exit 2
fi
if [ "$(uname -s)" != Linux ] || ! hash rustup xz || ! python3 -c 'import ensurepip'; then
  echo "this script needs Linux, rustup, xz and python3 with venv (Debian: python3-venv)" >&2
  exit 1
fi
host=$(uname -m)-unknown-linux-gnu
targets=({x86_64,aarch64}-unknown-linux-gnu)
# Fail now, and not after the long build, if a licence is missing.
deploy/licenses.py "$host" >/dev/null
use_cross_tools "${targets[@]}"
rustup component add llvm-tools
export PATH=$PATH:$PWD/target/ci-cargo/bin
cargo deb --version >/dev/null 2>&1 ||
  cargo install cargo-deb@3.8.0 --locked --debug --no-default-features --root target/ci-cargo

rm -rf target/packages/release
export CARGO_PROFILE_DIST_DEBUG=false CARGO_PROFILE_DIST_STRIP=symbols
build=(cargo zigbuild --locked --profile dist --target-dir target/cross --bin rkv-cli --bin rkv-bench)
"${build[@]}" --target "$host.$oldest_glibc"
RAFTKV_BIN=target/cross/$host/dist deploy/build-pgo.sh --packaged

for target in "${targets[@]}"; do
  binaries=target/pgo
  if [ "$target" != "$host" ]; then
    "${build[@]}" --bin raftkvd --target "$target.$oldest_glibc"
    binaries=target/cross/$target/dist
  fi
  RAFTKV_TARGET=$target RAFTKV_BIN=$binaries RAFTKV_HOST_BIN=target/pgo deploy/package.sh
done
cd target/packages/release
sha256sum -- *.deb *.tar.gz | tee SHA256SUMS
