#!/usr/bin/env bash
# Disconnects, kills and pauses the nodes of a Compose cluster under load. Needs Docker, Compose 2,
# Python 3.10 and the ports 27101 to 27103.
#
# Each node gets 200 writes per second. A disconnected node must refuse writes and default reads, and
# serve READONLY reads. The script also fails if it misses one of these targets:
#
# - Over 99.9% of the writes to the two unaffected nodes succeed without a retry, even if they must
#   wait for an election.
# - The median election takes under 200 ms, from the last commit seen under the old leader until
#   another node leads.
# - The 99th percentile of replication is under 50 ms, from sending a write until both followers
#   return its value. It is measured under load, between the faults.
# - No acknowledged write is lost.
#
# Usage: [RAFTKV_BIN=DIR] deploy/partition-test.sh [--rounds N]
set -euo pipefail
# shellcheck source=deploy/common.sh
source "$(dirname "$0")/common.sh"

PYTHONPATH=$repository/tests/acceptance/support exec python3 "$repository/tests/deploy/partition.py" "$@"
