#!/usr/bin/env bash
# Stops all containers of docker-compose.yml, or the named ones. The volumes keep the data.
#
#   cluster/stop.sh [node1|node2|witness|nginx]...
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
$compose stop "$@"
