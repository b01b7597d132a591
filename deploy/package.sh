#!/usr/bin/env bash
# Builds a tarball and a Debian package in target/packages. The latter needs cargo-deb and dpkg-dev.
#
# Usage: [RAFTKV_BIN=DIR] deploy/package.sh [tar] [deb]    (default: both)
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

[ $# -gt 0 ] || set -- tar deb
for format in "$@"; do
  if [[ $format != tar && $format != deb ]]; then
    echo "unknown format '$format'; expected tar or deb" >&2
    exit 2
  fi
done
find_binaries dist
cd "$repository"
umask 022

# The assets in Cargo.toml name this directory.
stage=target/packages/stage
share=$stage/share
rm -rf "$stage"
mkdir -p "$share"/{man/man1,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
for name in raftkvd rkv-cli rkv-bench; do
  program=$stage/bin/$name
  install -Ds "$RAFTKV_BIN/$name" "$program"
  "$program" --generate man | gzip -9n >"$share/man/man1/$name.1.gz"
  "$program" --generate bash >"$share/bash-completion/completions/$name"
  "$program" --generate zsh >"$share/zsh/site-functions/_$name"
  "$program" --generate fish >"$share/fish/vendor_completions.d/$name.fish"
done
install -Dm644 -t "$share/doc/raftkv" LICENSE README.md ARCHITECTURE.md CHANGELOG.md
install -Dm644 -t "$share/doc/raftkv/examples" deploy/{node.toml,haproxy.cfg}
# These keep their paths in the checkout, so that the manual's links and commands work.
cp -r --parents --no-preserve=mode docs examples \
  deploy/{monitoring,helm,compose.toml,haproxy.cfg,sidecar.yaml,twemproxy.yml,debian/raftkv*} \
  "$share/doc/raftkv/"
install -Dm644 -t "$stage/lib/systemd/system" deploy/debian/*.service
sed -i 's|=/usr/bin/|=/usr/local/bin/|' "$stage"/lib/systemd/system/*.service

for format in "$@"; do
  if [ "$format" = deb ]; then
    cargo deb --no-build --no-strip --output target/packages/
  else
    name=raftkv-$("$stage/bin/raftkvd" --version | cut -d' ' -f2)-linux-$(uname -m)
    tar -czf "target/packages/$name.tar.gz" -C target/packages --owner=0 --group=0 --sort=name \
      --transform "s|^stage|$name|" stage
    echo "target/packages/$name.tar.gz"
  fi
done
