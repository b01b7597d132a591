# shellcheck shell=bash
# Functions shared by the scripts in .ci. Source it from the repository root.

export PATH="$PWD/target/ci-python/bin:$PATH:$PWD/target/ci-cargo/bin:/usr/sbin:/sbin"
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Without cached bytecode, every pytest worker compiles all tests again.
unset PYTHONDONTWRITEBYTECODE
logs=$(mktemp -d)
# Each skipped test or linter adds a line "SKIPPED NAME: REASON" to the first file.
# The second file is printed when the script exits.
touch "$logs/skipped" "$logs/last"
trap 'jobs -p | xargs -r kill 2>/dev/null || true; cat "$logs/last" || true; rm -rf "$logs"' EXIT

# Releases 0.1.0, 0.2.0, 0.3.0, 0.4.0 and 0.5.0.
# shellcheck disable=SC2034
released_commits=(972fdd5 50ea855 978354d a02ee56 150c3b6)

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
  install_packages build-essential chromium curl haproxy iproute2 libfaketime mount \
    netcat-openbsd nftables nginx-light nutcracker openssl prometheus redis-server redis-tools strace
  # Newer Debian releases package it separately.
  command -v promtool >/dev/null || install_packages promtool
  install_python_tools
  pip install -q -r tests/acceptance/requirements-libraries.txt
  install_node_packages bullmq ioredis redis redlock@5.0.0-beta.2 \
    socket.io socket.io-client @socket.io/redis-adapter
  # Debian lacks these servers or their versions. The tests that need one are skipped without it.
  command -v micromamba >/dev/null || return 0
  install_conda_program REDIS6_SERVER redis-6 redis-server=6 redis-server
  install_conda_program REDIS_SERVER redis-7.4 redis-server=7.4 redis-server
  install_conda_program REDIS8_SERVER redis-8.8 redis-server=8.8 redis-server
  install_conda_program VALKEY_SERVER valkey-9 valkey-server=9 valkey-server
  install_conda_program RCLONE rclone rclone rclone
  install_conda_program WEED seaweedfs seaweedfs weed
}

# Usage: install_conda_program VARIABLE FOLDER PACKAGE PROGRAM. Exports the program's path.
install_conda_program() {
  local prefix=$PWD/target/$2
  [ -x "$prefix/bin/$4" ] || micromamba create -qy -p "$prefix" -c conda-forge "$3"
  export "$1=$prefix/bin/$4"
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
  npm install --loglevel error --no-fund --no-audit --prefix target/ci-node "$@"
}

# Usage: build_released COMMIT [OPT_LEVEL].
# Puts raftkvd and rkv-cli of a released commit into target/released/COMMIT, from the user's cache
# if possible. A build shares the dependencies in target/release and replaces the programs there,
# so build this version afterwards.
build_released() {
  local released=$PWD/target/released/$1 level=${2:-1} program
  local cache=${XDG_CACHE_HOME:-~/.cache}/raftkv/$1-opt-level-$level
  rm -rf "$released"
  mkdir -p "$released"
  if [ -s "$cache/raftkvd" ] && [ -s "$cache/rkv-cli" ]; then
    install "$cache"/{raftkvd,rkv-cli} "$released"
    return
  fi
  git archive --prefix=source/ "$1" | tar -x -C "$released"
  # Dependencies are only shared if they have the same settings, so the release gets our profiles.
  {
    git show "$1:Cargo.toml" | awk '/^\[/ { is_profile = /^\[profile[].]/ } !is_profile'
    awk '/^\[/ { is_profile = /^\[profile[].]/ } is_profile' Cargo.toml
  } >"$released/source/Cargo.toml"
  cargo build --quiet --release --locked --manifest-path "$released/source/Cargo.toml" \
    --target-dir "$PWD/target" --config "profile.release.package.raftkv.opt-level=$level" \
    --bin raftkvd --bin rkv-cli
  rm -rf "$released/source"
  for program in raftkvd rkv-cli; do
    install "target/release/$program" "$released"
    copy_atomically "$released/$program" "$cache/$program" ||
      echo "cannot write $cache/$program; the next run will build it again"
  done
}

# Usage: copy_atomically FROM TO. Neither a concurrent reader nor a crash finds TO incomplete.
copy_atomically() {
  local partial
  mkdir -p "${2%/*}" && partial=$(mktemp "$2.XXXXXX") || return
  if ! { cp -p "$1" "$partial" && sync "$partial" && mv "$partial" "$2"; }; then
    rm -f "$partial"
    return 1
  fi
}

# Runs acceptance tests with the given pytest arguments, and records the result in $logs/python.
# Their data is kept in memory if there is space, unless they have the marker `disk`.
acceptance() (
  status=0
  free_gib=$(df -BG --output=avail /dev/shm | tr -dc 0-9)
  if [ "$free_gib" -ge $(($(nproc) * 6)) ] && [[ $(findmnt -no OPTIONS /dev/shm) != *noexec* ]]; then
    export PYTEST_DEBUG_TEMPROOT=/dev/shm
  fi
  pytest -q -rfEs --color=no --durations=5 --dist worksteal "$@" | tee "$logs/pytest" || status=$?
  sed -n '/^=* short test summary info =*$/,$ { /^SKIPPED /p }' "$logs/pytest" >>"$logs/skipped"
  tail -n 1 "$logs/pytest" >>"$logs/python"
  # Exit code 5 means that the selection has no test.
  [ "$status" = 0 ] || [ "$status" = 5 ]
)

# Usage: acceptance_in_parallel MARKS [ARGUMENT ...]. Most of these tests wait, so several share a core.
acceptance_in_parallel() {
  acceptance -n $(($(nproc) * 2)) -m "($1) and not measures" "${@:2}"
}

# The same for the tests that measure, which get a core each or the whole machine.
# Nothing else should run meanwhile.
acceptance_apart() {
  local status=0
  acceptance -n "$(nproc)" -m "($1) and measures and not alone" "${@:2}" || status=$?
  acceptance -n 0 -m "($1) and measures and alone" "${@:2}" && return "$status"
}
