#!/usr/bin/env bash
# Runs a command beside a new Kubernetes cluster of one node, and removes the cluster afterwards. Needs root.
#
#   tools/kubernetes/cluster.sh COMMAND [ARGUMENT]...
#
# The cluster has the real control plane with RBAC, a kubelet with containerd, kube-proxy and CoreDNS. It runs in its
# own namespaces, and leaves the machine's network, mounts and kernel settings alone. It cannot reach a registry.
# Missing tools are installed with apt-get and micromamba.
#
# The command can reach pods and services by their addresses and names, and gets:
#
#   kubectl, helm        with the administrator's KUBECONFIG
#   docker               with a daemon of its own, to build images
#   load-image TAG...    copies images from that daemon to the node
#   $CLUSTER_DIR         the components' logs in logs/, those of the pods in pods/, and the volumes in volumes/
#
# The default storage class binds each claim to one of $VOLUMES local volumes, which are never reused.
set -euo pipefail
top=$(realpath "$(dirname "$0")/../..")
tools=${KUBERNETES_TOOLS:-$(realpath -m "${CARGO_TARGET_DIR:-$top/target}")/tools/kubernetes}
PATH=$tools/bin:$PATH

NODE=10.244.0.1
PODS=10.244.0.0/24
SERVICES=10.96.0.0/24
VOLUMES=24

install_tools() {
    if ! type dockerd nft ip jq >/dev/null 2>&1 || [ ! -e /usr/lib/cni/bridge ]; then
        apt-get install -y --no-install-recommends docker.io containernetworking-plugins iproute2 jq nftables
    fi
    [ -e "$tools/bin/kubelet" ] || micromamba create -q -y -p "$tools" -c conda-forge \
        'kubernetes-server=1.34' 'kubernetes-node=1.34' 'kubernetes-client=1.34' kubernetes-helm etcd coredns consul
}

# Starts a component, whose output goes to a log of its name.
start() {
    "$@" >"$CLUSTER_DIR/logs/$1.log" 2>&1 &
}

eventually() {
    local deadline=$((SECONDS + 120))
    while [ "$SECONDS" -lt "$deadline" ]; do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    tail -n 5 "$CLUSTER_DIR"/logs/* >&2
    "$@"
}

isolate() {
    local directory setting
    hostname node
    for directory in /run /var/log /var/lib/kubelet /var/lib/cni /etc/docker /usr/libexec/kubernetes; do
        mkdir -p "$directory"
        mount -t tmpfs tmpfs "$directory"
    done
    mount --make-rshared /
    # The kubelet changes these settings, which no namespace contains. It gets copies.
    for setting in vm/{overcommit_memory,panic_on_oom} kernel/{panic,panic_on_oops,keys/root_max{keys,bytes}}; do
        cat "/proc/sys/$setting" >"/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done
    printf 'nameserver %s\n' "$NODE" >/run/resolv.conf
    mount --bind /run/resolv.conf /etc/resolv.conf
    ip link set lo up
    ip link add pods type bridge
    ip address add "$NODE/24" dev pods
    ip link set pods up
    ip route add default dev pods
    export no_proxy='*' NO_PROXY='*'
}

start_control_plane() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl genrsa -out service-accounts.key 2048
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=kubernetes -keyout ca.key -out ca.crt 2>/dev/null
    openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE \
        -addext "subjectAltName=IP:$NODE,IP:${SERVICES%.*}.1,DNS:kubernetes.default.svc" 2>/dev/null
    {
        kubectl config set-cluster test --server "https://$NODE:6443" --certificate-authority "$PWD/ca.crt"
        kubectl config set-credentials admin --token "$token"
        kubectl config set-context test --cluster test --user admin
        kubectl config use-context test
    } >/dev/null

    start etcd --data-dir /run/etcd
    # The watch cache needs a newer etcd than conda-forge has.
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --watch-cache=false --advertise-address "$NODE" \
        --tls-cert-file api.crt --tls-private-key-file api.key --token-auth-file tokens.csv --authorization-mode RBAC \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file service-accounts.key \
        --service-account-signing-key-file service-accounts.key --service-cluster-ip-range "$SERVICES" \
        --kubelet-preferred-address-types InternalIP --enable-admission-plugins OwnerReferencesPermissionEnforcement
    eventually kubectl get --raw /readyz
    start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --root-ca-file ca.crt \
        --service-account-private-key-file service-accounts.key --node-monitor-grace-period 10m
    start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false
}

start_runtime() {
    mkdir cni bin pause
    cat >cni/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "$PODS"}}]}
EOF
    cat >containerd.toml <<EOF
version = 2
root = "$PWD/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "$PWD/containerd/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "pause:1"
restrict_oom_score_adj = true
cni = { bin_dir = "/usr/lib/cni", conf_dir = "$PWD/cni" }
EOF
    cat >bin/load-image <<'EOF'
#!/bin/bash
set -eo pipefail
docker save "$@" | ctr --namespace k8s.io images import - >/dev/null
EOF
    chmod +x bin/load-image
    start containerd --config containerd.toml
    eventually ctr version
    start dockerd --containerd /run/containerd/containerd.sock --data-root "$PWD/docker" --bridge none \
        --iptables=false --ip-masq=false
    eventually docker info
    # Each pod needs a process that holds its namespaces.
    cc -static -x c -o pause/pause - <<'EOF'
#include <signal.h>
#include <unistd.h>
int main(void) { signal(SIGTERM, _exit); pause(); }
EOF
    tar -C pause -c pause | docker import --change 'ENTRYPOINT ["/pause"]' - pause:1 >/dev/null
    load-image pause:1
}

start_node() {
    cat >kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
clusterDNS: [$NODE]
clusterDomain: cluster.local
podLogsDir: $PWD/pods
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
evictionHard: { memory.available: 1Mi, nodefs.available: 1Mi }
imageGCHighThresholdPercent: 100
oomScoreAdj: 0
EOF
    echo ". {
        bind $NODE
        kubernetes cluster.local in-addr.arpa {
            kubeconfig $KUBECONFIG test
        }
    }" >Corefile
    start kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "$NODE"
    start kube-proxy --kubeconfig "$KUBECONFIG" --proxy-mode nftables --cluster-cidr "$PODS" --oom-score-adj 0 \
        --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0
    start coredns -conf Corefile
    eventually kubectl wait --for condition=Ready node/node
    eventually kubectl get serviceaccount default
}

create_volumes() {
    cat <<EOF
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
EOF
    for volume in $(seq -f 'volume-%02g' "$VOLUMES"); do
        mkdir -p "volumes/$volume"
        cat <<EOF
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: $volume }
spec:
  storageClassName: local
  capacity: { storage: 1Ti }
  accessModes: [ReadWriteOnce]
  local: { path: $PWD/volumes/$volume }
  nodeAffinity:
    required:
      nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [node] }] }]
EOF
    done
}

if [ $# = 0 ]; then
    echo "usage: $0 COMMAND [ARGUMENT]..." >&2
    exit 2
fi

# The second run is the first process of the namespaces. When it exits, the kernel kills all others.
if [ $$ = 1 ]; then
    export KUBECONFIG=$CLUSTER_DIR/kubeconfig DOCKER_HOST=unix:///run/docker.sock DOCKER_CONFIG=$CLUSTER_DIR/docker-client
    export KUBECACHEDIR=$CLUSTER_DIR/cache PATH=$CLUSTER_DIR/bin:$PATH
    pushd "$CLUSTER_DIR" >/dev/null
    mkdir logs
    isolate
    start_control_plane
    start_runtime
    start_node
    create_volumes | kubectl create --filename - >/dev/null
    popd >/dev/null
    "$@"
    exit
fi

install_tools
# Cargo lists the licenses of an image, and has no network in the namespace.
cargo fetch --locked --quiet --manifest-path "$top/Cargo.toml"
CLUSTER_DIR=$(mktemp -d)
export CLUSTER_DIR
status=0
unshare --mount --net --uts --ipc --pid --mount-proc --kill-child "$0" "$@" || status=$?
# The containers were killed, and have left their empty control groups behind.
find /sys/fs/cgroup -depth -type d -path '*/k8s.io*' -exec rmdir {} + 2>/dev/null || true
if [ "$status" = 0 ]; then
    rm -rf --one-file-system "$CLUSTER_DIR"
else
    rm -rf --one-file-system "$CLUSTER_DIR"/{containerd,docker}
    echo "The logs and the volumes are in $CLUSTER_DIR" >&2
fi
exit "$status"
