#!/usr/bin/env bash
# Builds packages from a binary, and tests them.
#
#   tools/packaging/test.sh BINARY [binary|deb|image|compose|pair|witness|chart|toolchain]...
#
# deb, image, compose, pair and witness need root. They run in their own namespaces, and leave the machine's
# packages, network and Docker daemon alone. Missing tools are installed with apt-get, micromamba and pip.
set -euo pipefail
binary=$(realpath "$1")
cd "$(dirname "$0")/../.."
top=$PWD
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$PATH:$target/tools/helm/bin:$target/tools/kubernetes-validate/bin
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf --one-file-system "$work"' EXIT

build() {
    tools/packaging/build.sh "$1" --binary "$binary" | tee /dev/stderr | cut -d' ' -f1
}

eventually() {
    for _ in $(seq 300); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.2
    done
    "$@"
}

# Sends a request for the path $1 with the credentials in the environment.
s3() {
    curl -fsS --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "http://127.0.0.1:9000/$1"
}

write_object() {
    s3 test -X PUT
    s3 test/key -T "$top/LICENSE"
}

check_object() {
    s3 test/key | cmp - "$top/LICENSE"
}

test_binary() {
    tar -C "$work" --strip-components=1 -xf "$(build binary)"
    test -s "$work/share/man/man1/stria-migrate.1.gz"
    bash -n "$work/share/bash-completion/completions/stria"
    # Every command parses the whole configuration.
    for example in "$work"/share/doc/stria/examples/*.toml; do
        openssl rand -hex 32 >"$work/secret"
        sed "s|/etc/stria/cluster.secret|$work/secret|" "$example" >"$work/example.toml"
        "$work/bin/stria" credentials --config "$work/example.toml" --root-access-key a --root-secret-key 12345678 >/dev/null
    done
    "$work/bin/stria" serve --data "$work/data" --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --cores 1 \
        --pin false --memory 256M >/dev/null &
    eventually "$work/bin/stria" health --data "$work/data"
    while "$work/bin/stria" health --data "$work/data" >/dev/null 2>&1; do :; done &
    "$work/bin/stria" tools profile cpu --data "$work/data" --secs 5 --output "$work/cpu.svg"
    grep -q 'stria_server::' "$work/cpu.svg"
}

# Runs in a copy-on-write view of this machine.
test_deb() {
    local deb root=$work/root
    deb=$(build deb)
    mount -t tmpfs tmpfs "$work"
    mkdir "$work"/{upper,work,root}
    mount -t overlay -o "lowerdir=/,upperdir=$work/upper,workdir=$work/work" overlay "$root"
    for directory in dev proc sys; do mount --rbind "/$directory" "$root/$directory"; done
    cp "$deb" "$root/stria.deb"
    chroot "$root" dpkg --install /stria.deb
    mount -t tmpfs -o "uid=$(chroot "$root" id -u stria),mode=700" tmpfs "$root/var/lib/stria"
    chroot "$root" sh -c 'set -a; . /etc/stria/stria.env; exec setpriv --reuid stria --regid stria --clear-groups stria serve' &
    eventually chroot "$root" stria health --data /var/lib/stria
    eval "$(chroot "$root" stria credentials --data /var/lib/stria)"
    write_object
    check_object
    kill $!
    wait $!
    chroot "$root" dpkg --purge stria
    test -s "$root/var/lib/stria/store.json" -a ! -e "$root/usr/bin/stria"
    umount --lazy "$work"
}

start_docker() {
    export DOCKER_HOST=unix://$work/docker.sock
    dockerd --host "$DOCKER_HOST" --data-root "$work/docker" --exec-root "$work/run" --pidfile "$work/pid" \
        --iptables=false --ip-masq=false >"$work/docker.log" 2>&1 &
    eventually docker info
    build image >/dev/null
}

test_image() {
    start_docker
    docker run --detach --name stria --publish 127.0.0.1:9000:9000 stria
    eventually sh -c 'docker inspect --format "{{.State.Health.Status}}" stria | grep -x healthy'
    [ "$(ps -o uid= -p "$(docker inspect --format '{{.State.Pid}}' stria)")" -eq 9000 ]
    eval "$(docker exec stria stria credentials)"
    write_object
    docker restart stria
    eventually check_object
    docker rm --force --volumes stria

    export AWS_ACCESS_KEY_ID=admin AWS_SECRET_ACCESS_KEY=secret-of-admin
    docker run --detach --name stria --publish 127.0.0.1:9000:9000 --read-only --cap-drop ALL \
        -e MINIO_ROOT_USER=admin -e MINIO_ROOT_PASSWORD=secret-of-admin -e STRIA_CREATE_BUCKET=test stria
    eventually s3 test/key -T LICENSE
    docker stop stria
    [ "$(docker inspect --format '{{.State.ExitCode}}' stria)" = 0 ]
}

test_compose() {
    start_docker
    export PATH=$target/tools/compose/bin:$PATH MC_CONFIG_DIR=$work/mc no_proxy='*'
    echo '127.0.0.1 localhost minio warehouse.minio' >"$work/hosts"
    mount --bind "$work/hosts" /etc/hosts
    cp tools/packaging/compose.yaml "$work"
    compose() { docker-compose --project-name test --file "$work/compose.yaml" "$@"; }
    for application in milvus loki langfuse iceberg; do
        for step in write read; do
            compose up --wait "$application" || { compose logs "$application" && return 1; }
            python3 tools/packaging/applications.py "$application" "$step"
            compose exec -T "$application" stria bucket list
            compose stop "$application"
        done
    done
    compose down --volumes
}

# Tags an image of this machine's nginx with the name that the Compose files use, so no registry is needed.
import_nginx() {
    local root=$work/nginx file
    for file in /usr/sbin/nginx $(ldd /usr/sbin/nginx | grep -o '/[^ ]*'); do install -D "$file" "$root$file"; done
    mkdir -p "$root"/{etc/nginx/conf.d,run,var/lib/nginx,var/log/nginx}
    echo 'nginx:x:101:101::/:' >"$root/etc/passwd"
    echo 'nginx:x:101:' >"$root/etc/group"
    echo 'daemon off; user nginx; error_log stderr; events {} http { include /etc/nginx/conf.d/*.conf; }' \
        >"$root/etc/nginx/nginx.conf"
    tar -C "$root" -c . | docker import --change 'CMD ["/usr/sbin/nginx"]' - \
        "$(grep -ho 'nginx:[0-9].*' cluster/docker-compose*.yml | sort -u)"
}

# Runs start.sh with these arguments in a copy of the deployment files, and writes an object through nginx.
start_cluster() {
    start_docker
    import_nginx
    export PATH=$target/tools/compose/bin:$PATH no_proxy='*'
    mkdir "$work/clone"
    cp -r Dockerfile.cluster cluster "$work/clone"
    cd "$work/clone/cluster"
    rm -f .env
    ./start.sh "$@"
    eval "$(docker-compose exec -T node1 stria credentials)"
    write_object
    check_object
}

fails() {
    if "$@"; then echo "error: unexpected success of $*" >&2 && return 1; fi
}

# Checks that a request, given as for `s3`, gets the status $1.
responds() {
    [ "$(s3 "${@:2}" -o /dev/null -w '%{http_code}' 2>/dev/null)" = "$1" ]
}

is_healthy() {
    [ "$(docker inspect --format '{{.State.Health.Status}}' "$(docker-compose ps -q "$1")")" = healthy ]
}

# Stops the cluster, and checks that its volumes have kept the object.
restart_cluster() {
    ./stop.sh
    [ -z "$(docker ps -aq)" ]
    fails ./health.sh
    ./start.sh
    check_object
    ./stop.sh
}

test_pair() {
    local address port host
    start_cluster
    ./health.sh | tee "$work/health"
    for host in 1 2; do
        grep -qx "node$host: ok" "$work/health"
        grep -q "node-$host  *10.5.0.$((4 + host)):7000" "$work/health"
    done
    docker-compose cp node2:/var/log/stria/stria.log "$work/stria.log"
    grep 'TLS between hosts stays on' "$work/stria.log"
    for address in 127.0.0.1 172.17.0.1; do
        for port in 9000 9001 9002; do [ "$(curl -s -o /dev/null -w '%{http_code}' "$address:$port")" = 403 ]; done
        for port in 8001 8002; do curl -fsS -o /dev/null "$address:$port/health"; done
        for port in 7001 7002; do : <"/dev/tcp/$address/$port"; done
    done
    s3 '' | grep -q '<Name>test</Name>'
    s3 test/key -I | grep -i 'x-amz-server-side-encryption: AES256'
    # /admin leads to the admin port of host 1, but does not hide a bucket of that name.
    curl -fsS localhost:9000/admin/health | grep '"status":"ok"'
    s3 admin/cluster/status --aws-sigv4 aws:amz:us-east-1:stria | grep -q '"is_pair":true'
    s3 admin -X PUT
    s3 admin/health -T "$top/LICENSE"
    s3 admin/health | cmp - "$top/LICENSE"
    eventually grep -q PutObject "$work"/docker/volumes/stria-pair_node?-logs/_data/requests.log
    fails ./start.sh --witness

    for host in node1 node2; do
        eventually is_healthy "$host"
        docker-compose kill "$host"
        eventually responds 503 test/refused -X PUT -d x
        eventually check_object
        for _ in 1 2 3 4 5 6; do check_object; done
        responds 503 test/refused -X PUT -d x
        fails ./health.sh
        ./start.sh "$host"
        eventually s3 "test/after-$host" -T "$top/LICENSE"
    done
    restart_cluster
}

test_witness() {
    start_cluster --witness
    docker-compose kill node1
    eventually s3 test/during -T "$top/LICENSE"
    check_object
    fails ./health.sh
    ./start.sh node1
    s3 test/during | cmp - "$top/LICENSE"
    restart_cluster
}

test_chart() {
    command -v helm >/dev/null || micromamba create -q -y -p "$target/tools/helm" -c conda-forge kubernetes-helm
    if ! command -v kubernetes-validate >/dev/null; then
        python3 -m venv "$target/tools/kubernetes-validate"
        "$target/tools/kubernetes-validate/bin/pip" install --quiet kubernetes-validate
    fi
    local chart values all='replicas=5,tlsSecret=tls,existingSecret=own,antiAffinity=preferred,buckets={abc,def:locked}'
    all+=',image.pullSecrets={a},persistence.storageClass=b,options.domain={c,d},env[0].name=E,env[0].value=f'
    all+=',setupSecret=g,setup.bucket[0].name=hij,setup.bucket[0].versioning=true'
    chart=$(build chart)
    for values in replicas=1 replicas=3 "$all"; do
        helm lint --strict "$chart" --set "$values"
        helm template test "$chart" --set "$values" >"$work/chart.yaml"
        kubernetes-validate --strict "$work/chart.yaml"
        grep -q 'name: STRIA_METRICS_TOKEN' "$work/chart.yaml"
    done
    helm template test "$chart" --set podSecurityContext.runAsUser=null,podSecurityContext.fsGroup=1234 >"$work/chart.yaml"
    grep -q 'fsGroup: 1234' "$work/chart.yaml"
    if grep -q runAsUser "$work/chart.yaml"; then return 1; fi
    helm template test "$chart" --set podSecurityContext=null,securityContext=null,seccompProfile=null >"$work/chart.yaml"
    if grep -q securityContext "$work/chart.yaml"; then return 1; fi
    if helm template test "$chart" --set replicas=2 >/dev/null 2>&1; then return 1; fi
}

# Runs the profiler's tests, as the portable toolchain builds them, on the oldest supported glibc.
test_toolchain() {
    local arch libraries
    arch=$(uname -m)
    libraries=$target/tools/portable-$arch/$arch-conda-linux-gnu/sysroot/lib64
    tools/packaging/build.sh cargo rustc --package stria-profiler --lib --profile test -- \
        -C "link-arg=-Wl,--dynamic-linker=$libraries/ld-2.28.so,--disable-new-dtags,-rpath,$libraries:$target/tools/portable-$arch/lib" \
        --emit "link=$work/tests"
    "$work/tests"
}

if [ $# = 1 ]; then set -- "$1" binary deb image compose pair witness chart toolchain; fi
if [ -n "${IS_ISOLATED:-}" ]; then
    if [ "$IS_ISOLATED" = network ]; then ip link set lo up; fi
    "test_$2"
    exit
fi
for kind in "${@:2}"; do
    case $kind in
    deb | image | compose | pair | witness)
        command -v ip >/dev/null || apt-get install -y --no-install-recommends iproute2
        if [ "$kind" != deb ] && ! command -v dockerd >/dev/null; then apt-get install -y --no-install-recommends docker.io; fi
        if [[ $kind =~ pair|witness ]] && [ ! -x /usr/sbin/nginx ]; then apt-get install -y --no-install-recommends nginx; fi
        if [[ $kind =~ compose|pair|witness ]] && [ ! -e "$target/tools/compose/bin/docker-compose" ]; then
            micromamba create -q -y -p "$target/tools/compose" -c conda-forge docker-compose minio-client boto3
        fi
        # Cargo lists the licenses, and has no network in the namespace.
        cargo fetch --locked --quiet
        IS_ISOLATED=network unshare --mount --net tools/packaging/test.sh "$binary" "$kind"
        ;;
    *) IS_ISOLATED=process tools/packaging/test.sh "$binary" "$kind" ;;
    esac
    echo "ok: $kind"
done
