# shellcheck shell=bash
# Functions shared by .ci/run and .ci/extended. Source it from the repository root.

export PATH="$PWD/target/ci-python/bin:$PATH:$PWD/target/ci-cargo/bin:/usr/sbin:/sbin"
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
logs=$(mktemp -d)
trap 'jobs -p | xargs -r kill 2>/dev/null || true; rm -rf "$logs"' EXIT

step() { printf '\n== %s (after %d:%02d)\n' "$*" $((SECONDS / 60)) $((SECONDS % 60)); }

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# Installs the given Debian packages that are missing, without starting their services.
install_packages() (
  local missing=() package
  for package in "$@"; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
      missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    trap 'as_root rm -f /usr/sbin/policy-rc.d' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$logs/policy-rc.d"
    as_root install "$logs/policy-rc.d" /usr/sbin/
  fi
  as_root apt-get update -q
  as_root env DEBIAN_FRONTEND=noninteractive apt-get install -qy --no-install-recommends \
    "${missing[@]}"
)

install_acceptance_tools() {
  install_packages build-essential chromium curl haproxy libfaketime mount netcat-openbsd \
    nginx-light nutcracker openssl prometheus redis-server redis-tools
  # Newer Debian releases package it separately.
  command -v promtool >/dev/null || install_packages promtool
  install_python_tools
  # The differential tests need newer Redis versions than Debian's, and are skipped without them.
  if command -v micromamba >/dev/null; then
    local version
    for version in 7.4 8.8; do
      [ -x "target/redis-$version/bin/redis-server" ] ||
        micromamba create -qy -p "$PWD/target/redis-$version" -c conda-forge "redis-server=$version"
    done
    export REDIS_SERVER=$PWD/target/redis-7.4/bin/redis-server
    export REDIS8_SERVER=$PWD/target/redis-8.8/bin/redis-server
    # Debian's rclone is too old to serve S3.
    [ -x target/rclone/bin/rclone ] || micromamba create -qy -p "$PWD/target/rclone" -c conda-forge rclone
    export RCLONE=$PWD/target/rclone/bin/rclone
  fi
}

install_python_tools() {
  python3 -c 'import venv, ensurepip' 2>/dev/null || install_packages python3-venv
  [ -x target/ci-python/bin/pip ] || python3 -m venv target/ci-python
  hash -r
  pip install -q -r tests/acceptance/requirements.txt -r .ci/requirements.txt
}

install_nightly() {
  rustc +nightly --version >/dev/null 2>&1 || rustup toolchain install nightly --profile minimal
}

install_node_packages() {
  command -v npm >/dev/null || return 0
  mkdir -p target/ci-node
  npm install --silent --no-fund --no-audit --fetch-retries 0 --prefix target/ci-node "$@" ||
    echo "could not install the Node packages $*; their tests will be skipped"
}
