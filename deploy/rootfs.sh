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

# Prints the certificates of file $2 that file $1 has too. Fails if there are none.
common_certificates() {
  awk '
    /^-----BEGIN CERTIFICATE-----/ { pem = base64 = ""; inside = 1 }
    inside { pem = pem $0 "\n"; base64 = base64 $1 }
    inside && /^-----END CERTIFICATE-----/ {
      inside = 0
      if (FILENAME == ARGV[1]) listed[base64] = 1
      else if (base64 in listed) { printf "%s", pem; found = 1 }
    }
    END { exit !found }
  ' "$1" "$2"
}

# Prints the CA roots. The system's bundle also has the build machine's private CAs, so only Mozilla's
# roots are taken. Debian has them in a directory. Fedora, Arch and SUSE have them in a p11-kit file,
# together with distrusted roots and those for email only, which the system's bundle leaves out.
ca_roots() {
  local mozilla=(/usr/share/ca-certificates/mozilla/*.crt) package bundle
  if [ -n "${IMAGE_CA_BUNDLE:-}" ]; then
    cat "$IMAGE_CA_BUNDLE"
  elif [ -f "${mozilla[0]}" ]; then
    awk 1 "${mozilla[@]}"
  else
    for package in /usr/share/{pki/ca-trust-source/ca-bundle,ca-certificates/trust-source/mozilla,pki/trust/ca-certificates-mozilla}.trust.p11-kit; do
      for bundle in /etc/ssl/{certs/ca-certificates.crt,ca-bundle.pem} /etc/pki/tls/certs/ca-bundle.crt; do
        if [ -f "$package" ] && [ -f "$bundle" ] && common_certificates "$package" "$bundle"; then return; fi
      done
    done
    echo "cannot find Mozilla's CA roots for the image on this machine; install ca-certificates, or set IMAGE_CA_BUNDLE to a PEM file (to /dev/null for none)" >&2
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
