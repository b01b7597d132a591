#!/usr/bin/env bash
# Collects the image's files: the server, the client and the shared libraries that they load.
# Needs glibc 2.34 or later, which resolves host names without NSS modules.
#
# Usage: deploy/rootfs.sh BINARIES OUTPUT
set -euo pipefail
umask 022
root=$2/root

install -Ds -t "$root/usr/bin" "$1/raftkvd" "$1/rkv-cli"
ldd "$root"/usr/bin/* | sed -nE 's|^\s[^/]*(/\S+) \(0x.*|\1|p' | sort -u |
  while read -r library; do install -D "$library" "$root$library"; done
install -Dm644 -t "$root/usr/share/doc/raftkv" "$(dirname "$0")/../LICENSE"
mkdir -p "$root/etc" "$2/data"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
echo 'raftkv:x:65532:65532::/data:/sbin/nologin' >"$root/etc/passwd"
echo 'raftkv:x:65532:' >"$root/etc/group"
