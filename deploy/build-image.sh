#!/usr/bin/env bash
# Builds the image from local binaries, without pulling anything. The image trusts this machine's
# copy of Mozilla's CA roots, or the certificates in IMAGE_CA_BUNDLE if that is set.
#
# Usage: [RAFTKV_BIN=DIR] [IMAGE_CA_BUNDLE=FILE] deploy/build-image.sh [TAG]
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

find_binaries release
context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
"$repository/deploy/rootfs.sh" "$RAFTKV_BIN" "$context/image"
sed -n '/^FROM scratch/,$ { s/--from=build //; p }' "$repository/deploy/Dockerfile" \
  >"$context/Dockerfile"
docker build --quiet --force-rm --tag "${1:-raftkv}" "$context"
