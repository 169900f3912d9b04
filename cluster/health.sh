#!/usr/bin/env bash
# Shows the status of the Compose cluster. Exits with 0 if S3 responds and all drives are up, else with 1.
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
code=0
for service in node1 node2 witness; do
    status=$($compose exec -T "$service" stria cluster status 2>/dev/null) && break
done
if [ -z "$status" ]; then
    echo "error: no host responds" >&2
    echo "hint: run cluster/start.sh, or check '$compose logs' in cluster/" >&2
    exit 1
fi
echo "$status"
if ! grep -q "^3 of 3 drives are up; drive" <<<"$status"; then
    echo "error: a drive is down, or the cluster has no leader" >&2
    echo "hint: run cluster/start.sh, or check '$compose logs' in cluster/" >&2
    code=1
elif ! grep -q "all replicas complete" <<<"$status"; then
    echo "warning: a drive is still recovering its replicas; do not stop another host until it has finished" >&2
fi

address=$($compose port nginx 9000 2>/dev/null) || address=
if [ -n "$address" ] && curl -fsS -m 5 -o /dev/null "http://127.0.0.1:${address##*:}/-/health"; then
    echo "S3 is available at http://127.0.0.1:${address##*:}"
else
    echo "error: S3 does not respond through nginx" >&2
    echo "hint: check '$compose logs nginx' in cluster/" >&2
    code=1
fi
exit $code
