#!/usr/bin/env bash
# Tests a three-host cluster on this machine: replication, the crash of each host, and a full restart.
#
#   scripts/test-cluster.sh
#
# The cluster has a temporary directory, and the ports of scripts/start-cluster.sh, which must be free.
# STRIA sets the path of the binary (default target/release/stria). Needs curl 7.75 or newer.
set -euo pipefail
cd "$(dirname "$0")/.."

if curl -s -m 2 -o /dev/null http://127.0.0.1:9001/-/health; then
    echo "error: port 9001 is in use" >&2
    echo "hint: run scripts/stop-cluster.sh first" >&2
    exit 1
fi
CLUSTER_DATA=$(mktemp -d)
export CLUSTER_DATA STRIA_ROOT_ACCESS_KEY=test STRIA_ROOT_SECRET_KEY="secret-$RANDOM-$RANDOM"
export STRIA_CREATE_BUCKET=test STRIA_CORES=1 STRIA_PIN=false
keys=()

finish() {
    local code=$?
    if [ "$code" != 0 ]; then tail -n 10 "$CLUSTER_DATA"/node-?.log >&2 || true; fi
    scripts/stop-cluster.sh >/dev/null
    rm -rf "$CLUSTER_DATA"
    if [ "$code" = 0 ]; then echo "all tests passed"; else echo "error: a test failed" >&2; fi
}
trap finish EXIT

# Sends a request for key $2 to host $1. Like S3 clients, it retries while the cluster fails over.
s3() {
    curl -fsS -m 30 --retry 10 --retry-delay 1 --aws-sigv4 aws:amz:us-east-1:s3 \
        -u "$STRIA_ROOT_ACCESS_KEY:$STRIA_ROOT_SECRET_KEY" -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "${@:3}" "http://127.0.0.1:900$1/test/$2"
}

# Writes small and large objects through host $1.
write() {
    for bytes in 1 1000 20000 300000 3000000; do
        keys+=("object-${#keys[@]}")
        head -c "$bytes" /dev/urandom >"$CLUSTER_DATA/${keys[-1]}"
        s3 "$1" "${keys[-1]}" -T "$CLUSTER_DATA/${keys[-1]}"
    done
}

# Reads all objects through host $1.
check() {
    for key in "${keys[@]}"; do
        s3 "$1" "$key" -o "$CLUSTER_DATA/read"
        cmp "$CLUSTER_DATA/read" "$CLUSTER_DATA/$key"
    done
}

wait_for_recovery() {
    local status
    for _ in $(seq 120); do
        status=$("${STRIA:-target/release/stria}" cluster status --data "$CLUSTER_DATA/node-1") || true
        [[ $status == "3 of 3 drives are up"*"all replicas complete"* ]] && return
        sleep 0.5
    done
    echo "$status" >&2
    return 1
}

scripts/start-cluster.sh >/dev/null
wait_for_recovery
write 1
for n in 1 2 3; do check "$n"; done
echo "ok: every host serves what one host wrote"

for n in 1 2 3; do
    kill -9 "$(cat "$CLUSTER_DATA/node-$n.pid")"
    write $((n % 3 + 1))
    check $(((n + 1) % 3 + 1))
    scripts/start-cluster.sh "$n" >/dev/null
    wait_for_recovery
    check "$n"
    echo "ok: the cluster served without host $n, which then caught up"
done

scripts/stop-cluster.sh >/dev/null
scripts/start-cluster.sh >/dev/null
check 1
echo "ok: all ${#keys[@]} objects survived a restart of all hosts"
