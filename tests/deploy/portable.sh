#!/usr/bin/env bash
# Tests the packages of deploy/release.sh on an x86-64 machine, with the oldest glibc that they
# support. The arm64 programs run under qemu-user. Needs micromamba, which supplies that glibc.
#
# Usage: tests/deploy/portable.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
source .ci/common.sh
source deploy/cross.sh

glibc=$PWD/target/glibc-$oldest_glibc
arm64=aarch64-unknown-linux-gnu
sysroot() { echo "$glibc/$1-conda-linux-gnu/sysroot"; }

install_packages netcat-openbsd patchelf qemu-user redis-tools util-linux
install_python_tools
use_cross_tools "$arm64"
[ -d "$glibc" ] ||
  micromamba create -qy -p "$glibc" -c conda-forge sysroot_linux-{64,aarch64}="$oldest_glibc"
(cd target/packages/release && sha256sum --check SHA256SUMS)

for machine in x86_64:amd64 aarch64:arm64; do
  deb=(target/packages/release/raftkv_*_"${machine#*:}".deb) machine=${machine%:*}
  mkdir -p "$logs/$machine"/{tar,deb}
  tar -xf target/packages/release/raftkv-*-linux-"$machine".tar.gz -C "$logs/$machine/tar" \
    --strip-components=1
  dpkg-deb --extract "${deb[0]}" "$logs/$machine/deb"
  [[ $(dpkg-deb --field "${deb[0]}" Depends) = *"libc6 (>= $oldest_glibc)"* ]]
  # The Debian package has the same programs, so testing the tarball's covers both.
  diff -r "$logs/$machine"/{tar,deb/usr}/bin
  grep -q Lua.org "$logs/$machine"/{tar,deb/usr}/share/doc/raftkv/THIRD-PARTY-LICENSES.txt
done

step "x86-64 with glibc $oldest_glibc"
export RAFTKV_BIN=$logs/x86_64/tar/bin
libraries=$(sysroot x86_64)/lib64
patchelf --set-interpreter "$libraries/ld-linux-x86-64.so.2" --force-rpath \
  --set-rpath "$libraries" "$RAFTKV_BIN"/*
"$RAFTKV_BIN/rkv-bench" --version
(cd "$logs" && "$OLDPWD/.ci/e2e" "$RAFTKV_BIN")

step "arm64 with glibc $oldest_glibc"
QEMU_LD_PREFIX=$(sysroot aarch64)
export QEMU_LD_PREFIX RAFTKV_ARM64_BIN=$logs/emulated
mkdir "$RAFTKV_ARM64_BIN"
for program in "$logs"/aarch64/tar/bin/*; do
  wrapper=$RAFTKV_ARM64_BIN/${program##*/}
  printf '#!/bin/sh\nexec qemu-aarch64 "%s" "$@"\n' "$program" >"$wrapper"
  chmod +x "$wrapper"
  "$wrapper" --version
done
# The demo starts its own program again, so the kernel must know the emulator. From Linux 6.7, a user
# namespace can register one for itself alone.
namespace=(unshare --user --map-root-user --mount)
mkdir "$logs/binfmt"
if "${namespace[@]}" mount -t binfmt_misc none "$logs/binfmt" 2>/dev/null; then
  # The machine type, at offset 18 of an ELF file.
  rule=":arm64:M:18:\xb7\x00::$(command -v qemu-aarch64):"
  # shellcheck disable=SC2016
  "${namespace[@]}" sh -ec 'cd "$1"; mount -t binfmt_misc none binfmt
    printf %s "$2" >binfmt/register; exec "$3" aarch64/tar/bin' - "$logs" "$rule" "$PWD/.ci/e2e"
else
  echo "SKIPPED the demo on arm64: needs binfmt_misc in a user namespace"
fi
pytest -q tests/deploy/test_architectures.py
RAFTKV_BIN=$RAFTKV_ARM64_BIN pytest -q tests/acceptance/upgrade/test_released_proxy.py -m "not upgrade"

step "recorded transcripts and simulator traces on arm64"
CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUNNER=qemu-aarch64 \
  cargo-zigbuild test --target-dir target/cross --target "$arm64.$oldest_glibc" --test library -- \
  node::recording node::redis_replies on_any_machine
