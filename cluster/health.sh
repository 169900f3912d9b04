#!/usr/bin/env bash
# Shows how the cluster of docker-compose.yml is. Exit code 0: S3 answers and all nodes are up; 1: something is wrong.
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
code=0
for node in node1 node2 witness; do
    status=$($compose exec -T "$node" stria cluster status 2>/dev/null) && break
done
if [ -z "$status" ]; then
    echo "no node serves: cluster/start.sh starts them, '$compose logs' in cluster/ says why one ended or what it waits for" >&2
    exit 1
fi
echo "$status"
if ! grep -q "^3 of 3 nodes are up; node" <<<"$status"; then
    echo "a node is missing: cluster/start.sh starts it, '$compose logs' in cluster/ says why it ended" >&2
    code=1
elif ! grep -q "all replicas complete" <<<"$status"; then
    echo "a node is still recovering its replicas: do not stop another node until it has finished" >&2
fi

address=$($compose port nginx 9000 2>/dev/null) || address=
if [ -n "$address" ] && curl -fsS -m 5 -o /dev/null "http://127.0.0.1:${address##*:}/-/health"; then
    echo "S3 answers on http://127.0.0.1:${address##*:}"
else
    echo "S3 does not answer through nginx: '$compose logs nginx' in cluster/ may say why" >&2
    code=1
fi
exit $code
