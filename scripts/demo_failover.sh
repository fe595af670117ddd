#!/bin/bash
# Kills the leader's container under k6 load, and reports the number of lost acknowledged writes and the
# length of the write outage. See --help. Set RAFTKV_COMPOSE if the compose command is neither `docker
# compose` nor docker-compose.
set -euo pipefail

root=$(cd -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)
"$root/scripts/venv" --k6
cd "$root"
exec .venv/bin/python -m loadtest.demo.failover "$@"
