#!/usr/bin/env bash
# Unpacks packages of any Debian release into a directory, with their dependencies. It uses the
# system's Debian mirror, but installs nothing and does not change the system's package lists.
#
# Usage: unpack-debian.sh DIRECTORY RELEASE PACKAGE ...
set -euo pipefail

directory=$(realpath "$1") release=$2
shift 2
# shellcheck disable=SC2016
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
if [ -z "$mirror" ]; then
  echo "APT has no package list from a Debian mirror; run apt-get update first" >&2
  exit 1
fi

state=$(mktemp -d)
trap 'rm -rf "$state"' EXIT
cd "$state"
mkdir -p lists/partial archives/partial parts
touch status
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keyring target=Packages] $mirror $release main" >sources.list
options=(-q -o "Dir::Etc::SourceList=$state/sources.list" -o "Dir::Etc::SourceParts=$state/parts"
  -o "Dir::State::Lists=$state/lists" -o "Dir::State::Status=$state/status" -o "Dir::Cache=$state"
  -o Debug::NoLocking=true)
apt-get "${options[@]}" update --error-on=any
apt-get "${options[@]}" install --yes --download-only --no-install-recommends "$@"
for package in archives/*.deb; do
  dpkg-deb --extract "$package" "$directory"
done
