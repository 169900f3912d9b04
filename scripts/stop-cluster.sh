#!/usr/bin/env bash
# Stops the hosts that scripts/start-cluster.sh started, or only host N. The data stays in cluster-data/.
#
#   scripts/stop-cluster.sh [N]
set -euo pipefail
cd "$(dirname "$0")/.."

data=${CLUSTER_DATA:-cluster-data}
is_running() {
    # Check the command line too, because the PID may have been reused after a reboot.
    grep -qsa -e --node-id "/proc/$1/cmdline"
}

hosts=
for n in ${1:-1 2 3}; do
    file="$data/node-$n.pid"
    if [ -s "$file" ]; then
        hosts="$hosts $n"
        if is_running "$(cat "$file")"; then kill "$(cat "$file")"; fi
    else
        echo "host $n is not running"
    fi
done
for n in $hosts; do
    file="$data/node-$n.pid"
    while is_running "$(cat "$file")"; do sleep 0.1; done
    rm -f "$file"
    echo "host $n has stopped"
done
