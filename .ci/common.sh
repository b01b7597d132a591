# shellcheck shell=bash
# Functions shared by the scripts in .ci. Source it from the repository root.
#
# The scripts install their tools on Debian. They disable the services of those packages, and none
# starts unless the machine's own policy-rc.d allows it.
#
# To update a pinned tool:
#
# - For Python packages, install the requirements files in a new environment, and write the output
#   of `pip freeze` to constraints.txt.
# - For npm packages, run this in .ci/node:
#   npm install --package-lock-only --omit-lockfile-registry-resolved --save-exact NAME@VERSION
# - For Rust, Redis and other programs, edit the version here, in .ci/lint or in .ci/extended.
#
# Debian's packages are not pinned, because its archive keeps no older versions.

export PATH="$PWD/target/ci-python/bin:$PATH:$PWD/target/ci-cargo/bin:/usr/sbin:/sbin"
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Without cached bytecode, every pytest worker compiles all tests again.
unset PYTHONDONTWRITEBYTECODE
logs=$(mktemp -d)
# Each skipped test or linter adds a line "SKIPPED NAME: REASON" to this file.
touch "$logs/skipped"
trap 'jobs -p | xargs -r kill 2>/dev/null || true; rm -rf "$logs"' EXIT
source .ci/cache.sh

# The previous release, 0.8.0. It is the only one whose nodes and proxies work with this one.
# shellcheck disable=SC2034
released_commit=963ac432

step() { printf '\n== %s (after %d:%02d)\n' "$*" $((SECONDS / 60)) $((SECONDS % 60)); }

# Fails if a skip is neither expected nor allowed by the caller.
check_skips() {
  local line unexpected=() reasons
  reasons=$(sed -E '/^(#|$)/d' .ci/expected-skips.txt | paste -sd '|')
  while read -r line; do
    [[ $line =~ :\ ($reasons)$ || $line =~ ${RAFTKV_ALLOW_SKIPS:-^$} ]] || unexpected+=("$line")
  done < <(sort -u "$logs/skipped")
  [ ${#unexpected[@]} -gt 0 ] || return 0
  echo "These checks were skipped unexpectedly:"
  printf '  %s\n' "${unexpected[@]}"
  echo "Provide what they need, or set RAFTKV_ALLOW_SKIPS to a regular expression that matches"
  echo "these lines. RAFTKV_ALLOW_SKIPS=. allows every skip; see docs/TESTING.md."
  return 1
}

# Smaller sizes for the scale tests than their defaults.
use_small_sizes() { export RAFTKV_BACKLOG=15000 RAFTKV_JOBS=1000 RAFTKV_MIGRATION_KEYS=75000; }

# A newer Clippy finds new warnings. The workflows in .github name the same version.
use_pinned_rust() {
  local version=1.100.1
  if cargo "+$version" clippy --version >/dev/null 2>&1 ||
    rustup toolchain install "$version" --profile minimal -c clippy -c rustfmt; then
    export RUSTUP_TOOLCHAIN=$version
  else
    echo "Rust $version is not available; using $(rustc --version)"
  fi
}

as_root() { if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi; }

# Prints the paths of the links that enable systemd units, and the names of the enabled SysV services.
enabled_services() {
  {
    find /etc/systemd/{system,user} -type l -xtype f || true
    find /etc/rc?.d/ -name 'S[0-9][0-9]*' -printf '%f\n' | cut -c 4- || true
  } 2>/dev/null | sort -u
}

# Disables every service that is not in the argument, an earlier output of enabled_services.
disable_new_services() {
  local service
  enabled_services | comm -13 <(echo "$1") - | while read -r service; do
    case $service in
      /*) as_root rm "$service" ;;
      # Without the variable, this would also disable an existing systemd unit of the same name.
      *) as_root env _SKIP_SYSTEMD_NATIVE=1 update-rc.d "$service" disable ;;
    esac
  done
}

# Installs the given Debian packages that are missing, and leaves their services stopped and disabled.
install_packages() (
  local missing=() package
  for package in "$@"; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
      missing+=("$package")
  done
  [ ${#missing[@]} -gt 0 ] || return 0
  services=$(enabled_services)
  # An installation that fails or is interrupted may have enabled services too.
  trap 'disable_new_services "$services"' EXIT
  if [ ! -e /usr/sbin/policy-rc.d ]; then
    trap 'as_root rm -f /usr/sbin/policy-rc.d; disable_new_services "$services"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$logs/policy-rc.d"
    as_root install "$logs/policy-rc.d" /usr/sbin/
  fi
  as_root apt-get update -q
  # APT must neither restart an existing service nor remove it because of a conflict.
  as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 \
    apt-get install -qy --no-install-recommends --no-remove "${missing[@]}"
)

install_acceptance_tools() {
  install_packages age btrfs-progs build-essential chromium curl e2fsprogs haproxy iproute2 \
    libfaketime mount netcat-openbsd nftables nginx-light nutcracker openssl prometheus redis-server \
    redis-tools strace time zstd
  # Newer Debian releases package it separately.
  command -v promtool >/dev/null || install_packages promtool
  install_python_tools
  pip install -q -c .ci/constraints.txt -r tests/acceptance/requirements-libraries.txt
  install_node_packages
  install_reference_servers
  # Otherwise the first test that needs this program would compile it.
  [ -z "${GO:-}" ] || tests/acceptance/etcd/go/build concurrency >/dev/null
}

# Debian lacks these servers or their versions. The tests that need one are skipped without it.
install_reference_servers() {
  command -v micromamba >/dev/null || return 0
  install_conda_program REDIS6_SERVER redis-6 redis-server=6.2.6 redis-server
  install_conda_program REDIS_SERVER redis-7.4 redis-server=7.4.7 redis-server
  install_conda_program REDIS8_SERVER redis-8.8 redis-server=8.8.0 redis-server
  install_conda_program VALKEY_SERVER valkey-9 valkey-server=9.1.0 valkey-server
  install_conda_program RCLONE rclone rclone=1.73.3 rclone
  install_conda_program WEED seaweedfs seaweedfs=4.18 weed
  install_conda_program ETCD_SERVER etcd etcd=3.4.16 etcd
  install_conda_program KUBE_APISERVER kubernetes-1.34 kubernetes-server=1.34.3 kube-apiserver
  install_conda_program POSTGRES postgresql-18 postgresql=18.6 postgres
  install_conda_program GO go-1.26 go-nocgo=1.26.3 go
}

# Usage: install_conda_program VARIABLE FOLDER PACKAGE PROGRAM. Exports the program's path.
install_conda_program() {
  local prefix=$PWD/target/$2
  if [ "$(cat "$prefix/package" 2>/dev/null)" != "$3" ]; then
    rm -rf "$prefix"
    micromamba create -qy -p "$prefix" -c conda-forge "$3"
    echo "$3" >"$prefix/package"
  fi
  export "$1=$prefix/bin/$4"
}

install_python_tools() {
  # Debian's interpreter is built with profile-guided optimisation, which one from pyenv lacks.
  install_packages python3-venv
  [ -x target/ci-python/bin/pip ] || /usr/bin/python3 -m venv target/ci-python
  hash -r
  pip install -q -c .ci/constraints.txt -r tests/acceptance/requirements.txt -r .ci/requirements.txt
}

install_node_packages() {
  command -v npm >/dev/null || return 0
  local installed=target/ci-node/node_modules/package-lock.json
  cmp -s .ci/node/package-lock.json "$installed" && return
  install -m 644 -D -t target/ci-node .ci/node/package{,-lock}.json
  npm ci --loglevel error --no-fund --no-audit --ignore-scripts --prefix target/ci-node
  cp .ci/node/package-lock.json "$installed"
}

# Runs `cargo test`, and prints each test's duration. Tests of real processes mostly wait.
timed_cargo_test() {
  RUST_TEST_THREADS=$(($(nproc) * 3)) cargo test --no-fail-fast \
    --config "target.'cfg(all())'.runner = ['$PWD/.ci/time-tests']" "$@"
}

# Whether this machine can run a test that is marked #[ignore = "$1"].
can_run() {
  case $1 in
    slow) true ;;
    "needs hiredis") echo '#include <hiredis/hiredis.h>' | cc -E - ;;
    "needs io_uring")
      # System call 425 is io_uring_setup.
      python3 -c 'import ctypes as c; exit(c.CDLL(None).syscall(425, 1, c.c_buffer(120)) < 0)'
      ;;
    "needs mount") unshare --mount mount -t tmpfs tmpfs "$logs" ;;
    "needs netns") unshare --net nft list ruleset ;;
    "needs node-clients")
      NODE_PATH=target/ci-node/node_modules node -e "require('ioredis'); require('redis')"
      ;;
    "needs redis-cli") redis-cli --version ;;
    "needs redis-py") python3 -c 'import redis' ;;
    "needs redis-server") [ -x "${REDIS_SERVER:-}" ] && [ -x "${REDIS8_SERVER:-}" ] ;;
    "needs script") script --version ;;
    "needs strace") strace -D -f -o /dev/null true ;;
    *) false ;;
  esac </dev/null >/dev/null 2>&1
}

# Usage: run_ignored_tests OUTPUT TARGET ... Runs the tests that an output of `cargo test` lists as
# ignored, and records those that cannot run here.
run_ignored_tests() {
  local runnable=() name reason
  while read -r name reason; do
    if [[ $reason = "run by "* ]]; then
      continue
    elif can_run "$reason"; then
      runnable+=("$name")
    else
      echo "SKIPPED $name: ${reason:-ignored without a reason}" >>"$logs/skipped"
    fi
  done < <(sed -nE 's/^test (\S+) \.\.\. ignored(, (.*))?$/\1 \3/p' "$1")
  [ ${#runnable[@]} -gt 0 ] || return 1
  timed_cargo_test "${@:2}" -- --ignored --exact "${runnable[@]}"
}

# Runs acceptance tests with the given pytest arguments, and records the result in $logs/python.
# Their data is kept in memory if there is space, unless they have the marker `disk`.
acceptance() (
  status=0 parent=${TMPDIR:-/tmp}
  free_gib=$(df -BG --output=avail /dev/shm | tr -dc 0-9)
  if [ "$free_gib" -ge $(($(nproc) * 6)) ] && [[ $(findmnt -no OPTIONS /dev/shm) != *noexec* ]]; then
    parent=/dev/shm
  fi
  # Under its default root, pytest deletes the files of concurrent runs.
  root=$(mktemp -d -p "$parent")
  trap 'rm -rf "$root"' EXIT
  pytest --basetemp "$root" -q -rfEs --color=no --durations=15 --dist worksteal "$@" |
    tee "$logs/pytest" || status=$?
  cat "$logs/pytest" >>"$logs/pytest-all"
  sed -n '/^=* short test summary info =*$/,$ { /^SKIPPED /p }' "$logs/pytest" >>"$logs/skipped"
  tail -n 1 "$logs/pytest" >>"$logs/python"
  # Exit code 5 means that the selection has no test.
  [ "$status" = 0 ] || [ "$status" = 5 ]
)

# Usage: acceptance_in_parallel MARKS [ARGUMENT ...]. Most of these tests wait, so several share a core.
acceptance_in_parallel() { acceptance -n $(($(nproc) * 4)) -m "$@"; }
