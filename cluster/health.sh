#!/usr/bin/env bash
# Shows the health of each host and the status of the Compose cluster. Exits with 0 if S3 responds and all hosts
# and drives are up, else with 1.
set -euo pipefail
cd "$(dirname "$0")"

docker compose version >/dev/null 2>&1 && compose="docker compose" || compose=docker-compose
code=0 hosts=0 status=
for service in $($compose config --services | grep -vx nginx | sort); do
    hosts=$((hosts + 1))
    health=$($compose exec -T "$service" stria health 2>&1) || code=1
    echo "$service: $(sed 's/.*{"status":"\([^"]*\)".*/\1/' <<<"$health")"
    if [ -z "$status" ]; then status=$($compose exec -T "$service" stria cluster status 2>/dev/null) || true; fi
done
if [ -z "$status" ]; then
    echo "error: no host responds" >&2
    echo "hint: run cluster/start.sh, or read the logs; see docs/how-to/deploy-docker.md" >&2
    exit 1
fi
echo "$status"
if [ $code = 1 ] || ! grep -q "^$hosts of $hosts drives are up; drive" <<<"$status"; then
    echo "error: a host or drive is down, or the cluster has no leader" >&2
    echo "hint: run cluster/start.sh, or read the logs; see docs/how-to/deploy-docker.md" >&2
    code=1
elif ! grep -q "all replicas complete" <<<"$status"; then
    echo "warning: a drive is still recovering its replicas; do not stop another host until it has finished" >&2
fi

# A host that gets /-/health would expect a load balancer that checks it, and delay its next shutdown.
address=$($compose port nginx 80 2>/dev/null) || address=
if [ -n "$address" ] && [ "$(curl -s -m 10 -o /dev/null -w '%{http_code}' "http://127.0.0.1:${address##*:}/")" = 403 ]; then
    echo "S3 is available at http://127.0.0.1:${address##*:}"
else
    echo "error: S3 does not respond through nginx" >&2
    echo "hint: check '$compose logs nginx' in cluster/" >&2
    code=1
fi
exit $code
