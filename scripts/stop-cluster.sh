#!/usr/bin/env bash
# Stops the nodes that scripts/start-cluster.sh started, or only node N. The data stays in cluster-data/.
#
#   scripts/stop-cluster.sh [N]
set -euo pipefail
cd "$(dirname "$0")/.."

data=${CLUSTER_DATA:-cluster-data}
is_running() {
    # Check the command line too, because the PID may have been reused after a reboot.
    grep -qsa -e --node-id "/proc/$1/cmdline"
}

nodes=
for n in ${1:-1 2 3}; do
    file="$data/node-$n.pid"
    if [ -s "$file" ]; then
        nodes="$nodes $n"
        if is_running "$(cat "$file")"; then kill "$(cat "$file")"; fi
    else
        echo "node $n is not running"
    fi
done
for n in $nodes; do
    file="$data/node-$n.pid"
    while is_running "$(cat "$file")"; do sleep 0.1; done
    rm -f "$file"
    echo "node $n has stopped"
done
