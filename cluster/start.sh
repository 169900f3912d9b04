#!/usr/bin/env bash
# Starts all containers of docker-compose.yml, or the named ones. Waits until the cluster is healthy.
#
#   cluster/start.sh [node1|node2|witness|nginx]...
#
# S3_PORT and ADMIN_PORT set the ports of nginx (default 9000 and 8080), and STRIA_MEMORY each host's
# memory budget (default 512M). The first start builds the image.
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
if ! docker info >/dev/null 2>&1; then
    echo "error: cannot connect to Docker" >&2
    echo "hint: start Docker, or add your user to the docker group" >&2
    exit 1
fi
# Compose reads .env. Keep the file: the hosts need this secret for as long as their volumes exist.
if [ ! -e .env ]; then
    (umask 077 && echo "CLUSTER_SECRET=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')" >.env)
fi

$compose up -d "$@"
for _ in $(seq 60); do
    if ./health.sh >/dev/null 2>&1; then
        ./health.sh
        admin=$($compose port nginx 8080)
        echo "the admin API and the console are at http://127.0.0.1:${admin##*:}"
        echo "root credentials:  (cd cluster && $compose exec -T node1 stria credentials)"
        exit 0
    fi
    sleep 1
done
./health.sh
