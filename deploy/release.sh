#!/usr/bin/env bash
# Builds tarballs and Debian packages for Linux with glibc 2.28 or later, and their checksums, in
# target/packages/release. Needs Linux, rustup, python3 with venv, and xz. It installs its other
# tools in target.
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
export PATH=$PATH:$PWD/target/ci-cargo/bin
cargo deb --version >/dev/null 2>&1 ||
  cargo install cargo-deb@3.8.0 --locked --debug --no-default-features --root target/ci-cargo

# One build for all targets keeps the cores busy while each program is linked.
builds=("${targets[@]/%/.$oldest_glibc}")
CARGO_PROFILE_DIST_DEBUG=false CARGO_PROFILE_DIST_STRIP=symbols \
  cargo zigbuild --locked --profile dist --target-dir target/cross "${builds[@]/#/--target=}" \
  --bin raftkvd --bin rkv-cli --bin rkv-bench

rm -rf target/packages/release
for target in "${targets[@]}"; do
  RAFTKV_TARGET=$target RAFTKV_BIN=target/cross/$target/dist \
    RAFTKV_HOST_BIN=target/cross/$host/dist deploy/package.sh
done
cd target/packages/release
sha256sum -- *.deb *.tar.gz | tee SHA256SUMS
