#!/usr/bin/env bash
# Starts all containers of the Compose cluster, or the named ones. Waits until the cluster is healthy.
#
#   cluster/start.sh [--pair|--witness] [node1|node2|witness|nginx]...
#
# --pair, the default, selects docker-compose.yml, and --witness docker-compose.witness.yml. Each has its own
# volumes. The choice is kept in .env, where Compose and the other scripts find it.
#
# S3_PORT and ADMIN_PORT set the ports of nginx (default 9000 and 8080), and STRIA_MEMORY each host's
# memory budget (default 512M). The first start builds the image.
set -euo pipefail
cd "$(dirname "$0")"

fail() {
    printf 'error: %s\nhint: %s\n' "$1" "$2" >&2
    exit 1
}

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
docker info >/dev/null 2>&1 || fail "cannot connect to Docker" "start Docker, or add your user to the docker group"

# Keep .env: the hosts need its secrets for as long as their volumes exist.
(umask 077 && touch .env)
for name in CLUSTER_SECRET ENCRYPTION_KEY; do
    grep -q "^$name=" .env || echo "$name=$(head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n')" >>.env
done

current=$(sed -n 's/^COMPOSE_FILE=//p' .env | tail -n 1)
case ${1:-} in
--pair) file=docker-compose.yml && shift ;;
--witness) file=docker-compose.witness.yml && shift ;;
-*) fail "unknown option $1" "use --pair or --witness" ;;
*) file=${current:-docker-compose.yml} ;;
esac
if [ "$file" != "$current" ]; then
    [ -z "$($compose ps --all --quiet)" ] ||
        fail "the containers of $current use the same addresses" "run cluster/stop.sh first"
    # The last line counts. Appending cannot lose the secrets.
    echo "COMPOSE_FILE=$file" >>.env
fi

docker image inspect stria >/dev/null 2>&1 || docker build --tag stria ..
if [ "$file" = docker-compose.yml ]; then
    docker build --quiet --tag stria:cluster - <../Dockerfile.cluster >/dev/null
    if [ -z "${BRIDGE_ADDRESS:-}" ]; then
        # Docker Desktop and rootless Docker have no bridge on this machine.
        BRIDGE_ADDRESS=$(ip -4 -o address show docker0 2>/dev/null | sed -n '1s|.* inet \([0-9.]*\)/.*|\1|p') || true
        export BRIDGE_ADDRESS=${BRIDGE_ADDRESS:-127.0.0.1}
    fi
fi

$compose up -d "$@"
for _ in $(seq 60); do
    if ./health.sh >/dev/null 2>&1; then break; fi
    sleep 1
done
./health.sh
admin=$($compose port nginx 8080)
echo "the admin API and the console are at http://127.0.0.1:${admin##*:}"
echo "the hosts serve S3 at http://127.0.0.1:9001 and :9002, and their admin APIs at :8001 and :8002"
echo "root credentials:  (cd cluster && $compose exec -T node1 stria credentials)"
