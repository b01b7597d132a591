#!/usr/bin/env bash
# Collects the image's files: the server, the client, their shared libraries and the CA roots.
# Needs glibc 2.34 or later, which resolves host names without NSS modules.
#
# Usage: [IMAGE_CA_BUNDLE=FILE] deploy/rootfs.sh BINARIES OUTPUT
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"
umask 022
root=$2/root

# Prints the CA roots. Debian's Mozilla directory comes first, because the system's bundle also has
# the build machine's private CAs.
ca_roots() {
  local mozilla=(/usr/share/ca-certificates/mozilla/*.crt) bundle
  if [ -n "${IMAGE_CA_BUNDLE:-}" ]; then
    cat "$IMAGE_CA_BUNDLE"
  elif [ -f "${mozilla[0]}" ]; then
    awk 1 "${mozilla[@]}"
  else
    for bundle in /etc/ssl/{certs/ca-certificates.crt,ca-bundle.pem} /etc/pki/tls/certs/ca-bundle.crt; do
      [ -f "$bundle" ] || continue
      cat "$bundle"
      return
    done
    echo "this machine has no CA roots for the image; install ca-certificates, or set IMAGE_CA_BUNDLE (to /dev/null for none)" >&2
    return 1
  fi
}

install -Ds -t "$root/usr/bin" "$1/raftkvd" "$1/rkv-cli"
ldd "$root"/usr/bin/* | sed -nE 's|^\s[^/]*(/\S+) \(0x.*|\1|p' | sort -u |
  while read -r library; do install -D "$library" "$root$library"; done
install -Dm644 -t "$root/usr/share/doc/raftkv" "$repository/LICENSE"
collect_licenses "$(uname -m)-unknown-linux-gnu" "$root/usr/share/doc/raftkv"
mkdir -p "$root/etc/ssl/certs" "$2/data"
# With a read-only configuration file, a node creates a store only in a directory that exists.
install -dm700 "$2/data/raftkv-data"
install -dm1777 "$root/tmp"
ca_roots >"$root/etc/ssl/certs/ca-certificates.crt"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
echo 'raftkv:x:65532:65532::/data:/sbin/nologin' >"$root/etc/passwd"
echo 'raftkv:x:65532:' >"$root/etc/group"
