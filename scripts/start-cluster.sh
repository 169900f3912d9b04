#!/usr/bin/env bash
# Starts a cluster of three nodes on this machine, or only node N of it again. Returns when all S3 ports answer.
#
#   scripts/start-cluster.sh [N]
#
#   S3     http://127.0.0.1:9001 to 9003       data and process ids in cluster-data/
#   admin  http://127.0.0.1:8001 to 8003       each node takes 512 MiB of memory (MEMORY=...)
#   nodes  127.0.0.1:7001 to 7003              the program is target/release/stria (STRIA=...)
#
# STRIA_ROOT_ACCESS_KEY and STRIA_ROOT_SECRET_KEY name the root credentials; without them the cluster makes its own.
set -euo pipefail
cd "$(dirname "$0")/.."

data=${CLUSTER_DATA:-cluster-data}
stria=${STRIA:-target/release/stria}
case ${1:-} in
"") nodes="1 2 3" ;;
[1-3]) nodes=$1 ;;
*)
    echo "usage: scripts/start-cluster.sh [1|2|3]" >&2
    exit 2
    ;;
esac

if [ ! -x "$stria" ]; then
    echo "building $stria, which takes some minutes"
    cargo build --release --bin stria
fi
mkdir -p "$data"
if [ ! -s "$data/secret" ]; then
    (umask 077 && head -c 32 /dev/urandom | od -An -tx1 | tr -d ' \n' >"$data/secret")
fi

# After a restart of the machine another program may have the number.
is_running() {
    [ -s "$data/node-$1.pid" ] && grep -qsa -e --node-id "/proc/$(cat "$data/node-$1.pid")/cmdline"
}

# Says whether a port answers this path with 200.
answers() {
    exec 3<>"/dev/tcp/127.0.0.1/$1" || return 1
    printf 'GET %s HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n' "$2" >&3
    read -r -t 5 _ code _ <&3 || code=0
    exec 3>&-
    [ "$code" = 200 ]
} 2>/dev/null

for n in $nodes; do
    # A process that was killed a moment ago takes another to end.
    for _ in $(seq 50); do
        is_running "$n" && ! answers "900$n" /-/health || break
        sleep 0.1
    done
    if is_running "$n"; then
        echo "node $n runs already, as process $(cat "$data/node-$n.pid")"
        continue
    fi
    # What the last run said may tell why it ended.
    if [ -s "$data/node-$n.log" ]; then mv "$data/node-$n.log" "$data/node-$n.log.1"; fi
    nohup "$stria" serve --data "$data/node-$n" --node-id "$n" \
        --seeds 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 --cluster-secret-file "$data/secret" \
        --listen "127.0.0.1:900$n" --admin-listen "127.0.0.1:800$n" --node-listen "127.0.0.1:700$n" \
        --memory "${MEMORY:-512M}" >"$data/node-$n.log" 2>&1 &
    echo $! >"$data/node-$n.pid"
done

for n in $nodes; do
    for _ in $(seq 600); do
        answers "900$n" /-/health && continue 2
        # A process that has just been forked does not have its command line yet.
        if ! is_running "$n" && sleep 1 && ! is_running "$n"; then
            echo "node $n has ended; the last lines of $data/node-$n.log:" >&2
            tail -n 5 "$data/node-$n.log" >&2
            exit 1
        fi
        sleep 0.1
    done
    echo "node $n does not answer after a minute; $data/node-$n.log may say why" >&2
    exit 1
done

echo "the cluster serves S3 on http://127.0.0.1:9001, :9002 and :9003"
grep -h -E "access key|secret key" "$data/node-${nodes%% *}.log" || true
echo "look at it:  $stria cluster status --data $data/node-${nodes%% *}"
echo "stop it:     scripts/stop-cluster.sh"
