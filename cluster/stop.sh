#!/usr/bin/env bash
# Stops the named containers of the Compose cluster, or removes all of them. The volumes keep the data.
#
#   cluster/stop.sh [node1|node2|witness|nginx]...
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
if [ $# = 0 ]; then $compose down; else $compose stop "$@"; fi
