#!/usr/bin/env bash
# Tests that three hosts find each other through Kubernetes and through Consul, and again after all their addresses
# have changed. The hosts in Kubernetes are those of the Helm chart.
#
#   tools/kubernetes/cluster.sh tools/kubernetes/discovery.sh BINARY [dns|srv|consul]...
set -euo pipefail
binary=$(realpath "$1")
cd "$(dirname "$0")/../.."
: "${CLUSTER_DIR:?run this script through tools/kubernetes/cluster.sh}"

eventually() {
    local deadline=$((SECONDS + 240))
    while [ "$SECONDS" -lt "$deadline" ]; do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 1
    done
    "$@"
}

# Sends a request for the URL $1 with the credentials in the environment.
s3() {
    curl -fsS --max-time 20 --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "$1"
}

has_object() {
    s3 "$1/test/key" | cmp - LICENSE
}

# Succeeds if the three hosts are up at the addresses that `expected_addresses` prints.
are_hosts_up() {
    diff <(expected_addresses | sort) <(stria cluster status --json | python3 -c '
import json, sys
drives = json.load(sys.stdin)["drives"]
assert len(drives) == 3
print(*(drive["address"] for drive in drives if drive["is_up"]), sep="\n")' | sort) && [ "$(expected_addresses | wc -l)" = 3 ]
}

have_hosts_moved() {
    ! expected_addresses | grep -Fxf "$CLUSTER_DIR/addresses" && are_hosts_up
}

# Runs the test with the functions `stria`, `expected_addresses`, `endpoint` and `move_hosts`.
check_discovery() {
    eventually are_hosts_up
    eval "$(stria credentials)"
    eventually s3 "$(endpoint)/test" -X PUT
    eventually s3 "$(endpoint)/test/key" -T LICENSE
    expected_addresses >"$CLUSTER_DIR/addresses"
    move_hosts
    eventually have_hosts_moved
    eventually has_object "$(endpoint)"
}

# Installs the chart in the namespace $1, with the sed script $2 applied to it.
test_chart() {
    namespace=$1
    if ! docker image inspect stria >/dev/null 2>&1; then
        tools/packaging/build.sh image --binary "$binary" >/dev/null
        load-image stria:latest
    fi
    stria() { timeout 60 kubectl --namespace "$namespace" exec stria-0 -- stria "$@"; }
    expected_addresses() {
        kubectl --namespace "$namespace" get pods --output 'jsonpath={range .items[*]}{.status.podIP}:7000{"\n"}{end}'
    }
    endpoint() { echo "http://stria.$namespace.svc.cluster.local:9000"; }
    move_hosts() { kubectl --namespace "$namespace" delete pods --all --grace-period 1 --wait=false; }

    kubectl create namespace "$namespace"
    kubectl label namespace "$namespace" pod-security.kubernetes.io/enforce=restricted
    helm template stria tools/packaging/helm/stria --namespace "$namespace" --set antiAffinity=preferred,resources=null \
        --set image.repository=stria,image.tag=latest,image.pullPolicy=Never \
        --set options.cores=1,options.pin=false,options.memory=256M,options.pg-count=8 |
        sed "$2" | kubectl --namespace "$namespace" create --filename -
    kubectl --namespace "$namespace" get statefulset stria --output yaml | grep "value: $namespace:3:"
    check_discovery
    kubectl --namespace "$namespace" delete statefulset stria --wait=false
}

test_dns() {
    test_chart dns ''
}

test_srv() {
    test_chart srv 's/dns:3:\(.*\.svc\)/srv:3:_node._tcp.\1.cluster.local/'
}

test_consul() {
    generation=0
    hosts=()
    secret=$(openssl rand -hex 32)
    stria() { "$binary" "$@" --data "$CLUSTER_DIR/consul-1" --cluster-secret "$secret"; }
    address_of() { echo "127.0.$generation.$1:70$generation$1"; }
    expected_addresses() { for id in 1 2 3; do address_of "$id"; done; }
    endpoint() { echo "http://127.0.0.1:9003"; }
    stop_hosts() { for host in "${hosts[@]}"; do kill -KILL "$host" && wait "$host" || true; done; }
    move_hosts() {
        local id address
        stop_hosts
        hosts=()
        generation=$((generation + 1))
        for id in 1 2 3; do
            address=$(address_of "$id")
            # Consul publishes only services that pass their checks, so a check must not need a formed cluster.
            curl -fsS -X PUT http://127.0.0.1:8500/v1/agent/service/register --data "{
                \"Name\": \"stria\", \"ID\": \"stria-$id\", \"Address\": \"${address%:*}\", \"Port\": ${address#*:},
                \"Check\": {\"TCP\": \"$address\", \"Interval\": \"1s\"}}"
            "$binary" serve --data "$CLUSTER_DIR/consul-$id" --node-id "$id" --node-listen "$address" \
                --seeds srv:3:stria.service.consul@127.0.0.1:8600 --cluster-secret "$secret" \
                --listen "127.0.0.1:900$id" --admin-listen "127.0.0.1:808$id" \
                --cores 1 --pin false --memory 256M --pg-count 8 >>"$CLUSTER_DIR/logs/consul-$id.log" 2>&1 &
            hosts+=($!)
        done
    }

    consul agent -dev >"$CLUSTER_DIR/logs/consul.log" 2>&1 &
    eventually consul catalog services
    move_hosts
    check_discovery
    stop_hosts
}

if [ $# = 1 ]; then set -- "$1" dns srv consul; fi
for kind in "${@:2}"; do
    "test_$kind"
    echo "ok: $kind"
done
