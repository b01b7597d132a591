#!/usr/bin/env bash
# Disconnects, kills and pauses the nodes of a Compose cluster under load; see docs/TESTING.md.
#
# Usage: [RAFTKV_BIN=DIR] deploy/partition-test.sh [--rounds N]
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

PYTHONPATH=$repository/tests/acceptance/support exec python3 "$repository/tests/deploy/partition.py" "$@"
