# shellcheck shell=bash disable=SC2034,SC2154 # The parts of run-benchmarks.sh share variables.
#
# Starts and stops the local server of kind `kind` from the binary `place`. Drive D of host H is the
# directory $work/data/H-D. Each kind defines these functions:
#
#   KIND_start_host H         starts a host in the background
#   KIND_is_healthy           succeeds if all drives serve, with the parity of the layout
#   KIND_is_degraded          succeeds if exactly one drive has failed, and the others serve
#   KIND_fragment_bytes [DIR] prints the size of the fragments on all drives, or on one
#   KIND_replace_drive DIR    starts the rebuild on an empty drive of the first host

host_pids=()
access_key=benchmark
secret_key=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')

# MinIO has one port for clients and peers, so TLS between its hosts implies HTTPS for its clients.
# Stria's clients then use HTTPS too.
use_layout() {
    case $1 in
    one-drive) hosts=1 drives=1 parity=0 scheme=http layout_title='One drive' ;;
    six-drives) hosts=1 drives=6 parity=2 scheme=http layout_title='Six drives (4+2)' ;;
    three-hosts) hosts=3 drives=6 parity=3 scheme=https layout_title='Three hosts (3+3, HTTPS)' ;;
    *) fail "unknown layout $1; use six-drives, three-hosts, one-drive or all" ;;
    esac
}

# Sets the address of the servers. In a container, MinIO refuses peers on 127.0.0.0/8. The script
# then restarts with its options $@ in a network namespace, whose loopback device gets another address.
choose_address() {
    address=127.0.0.1
    if [ "${BENCHMARK_NAMESPACE_OWNER:-}" = $$ ]; then
        address=192.0.2.1
        ip link set lo up
        ip address add "$address/32" dev lo
    elif [[ ${layouts[*]} == *three-hosts* && ${kinds[*]} == *minio* ]] &&
        [[ -e /.dockerenv || -e /run/.containerenv || -n ${KUBERNETES_SERVICE_HOST:-} ]]; then
        [[ ${kinds[*]} != *remote* ]] || fail "in a container, MinIO on three hosts excludes --endpoint"
        local flags=(--net)
        [ $EUID = 0 ] || flags+=(--map-root-user)
        BENCHMARK_NAMESPACE_OWNER=$$ STRIA=$stria exec unshare "${flags[@]}" bash "$0" "$@"
    fi
}

s3_address() { echo "$address:$((port + 3 * ($1 - 1)))"; }

drives_of_host() {
    local drive
    for drive in $(seq $((drives / hosts))); do echo "$work/data/$1-$drive"; done
}

# Creates a self-signed certificate, under the names that MinIO expects.
create_certificate() {
    mkdir -p "$certs/CAs"
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=benchmark \
        -addext "subjectAltName=IP:$address" -addext basicConstraints=critical,CA:FALSE \
        -keyout "$certs/private.key" -out "$certs/public.crt" 2>>"$work/log" || fail_with_log "openssl failed"
    cp "$certs/public.crt" "$certs/CAs"
}

fail_with_log() {
    cp "$work/log" "$out/server.log"
    tail "$work/log" >&2
    fail "$label, $layout: $1; see $out/server.log"
}

# Repeats a command until it succeeds, for at most $1 seconds. $2 names the awaited state.
wait_for() {
    local deadline=$((SECONDS + $1)) state=$2 pid
    shift 2
    until "$@" >/dev/null 2>"$work/last-error"; do
        for pid in "${host_pids[@]}"; do
            kill -0 "$pid" 2>/dev/null || fail_with_log "the server has exited"
        done
        if ((SECONDS > deadline)); then
            cat "$work/last-error" >&2
            fail_with_log "timed out waiting for $state"
        fi
        sleep 0.2
    done
}

# Prints the processes $@ and all their descendants.
process_tree() {
    local pid child
    for pid in "$@"; do
        echo "$pid"
        for child in $(pgrep -P "$pid"); do process_tree "$child"; done
    done
}

# Starts all hosts, and waits until they accept writes with full redundancy.
start_server() {
    local host
    certs=$work/data/certs addresses=''
    : >"$work/log"
    mkdir -p "$work/data"
    [ "$scheme" = http ] || create_certificate
    for host in $(seq "$hosts"); do
        drives_of_host "$host" | xargs -d '\n' mkdir
        "${kind}_start_host" "$host" </dev/null >>"$work/log" 2>&1
        host_pids+=($!)
        addresses+=${addresses:+,}$(s3_address "$host")
    done
    target=(--endpoint "$scheme://${addresses//,/,$scheme://}" --access-key "$access_key" --secret-key "$secret_key")
    client_environment=("SSL_CERT_FILE=$certs/public.crt")
    ((parity == 0)) || wait_for 90 "$drives healthy drives with parity $parity" "${kind}_is_healthy"
    wait_for 60 "the first write" bench head --objects "$hosts" --connections "$hosts" --warmup 0 --duration 100ms --keep "${target[@]}"
}

stop_server() {
    local pids
    mapfile -t pids < <(process_tree "${host_pids[@]}")
    if [ ${#pids[@]} -gt 0 ]; then
        kill -9 "${pids[@]}" || true
        wait "${host_pids[@]}" || true
    fi 2>/dev/null
    host_pids=()
    # MinIO leaves thousands of directories, and each deletion may wait for a discard.
    find "$work/data" -mindepth 4 -maxdepth 4 -print0 2>/dev/null | xargs -0r -n 16 -P 32 rm -rf || true
    rm -rf "$work/data"
    sync -f "$work"
}

# Succeeds if the fragments have the size that the layout's parity gives to $1 bytes of objects,
# with up to 2% for checksums and padding.
has_fragments_for() {
    local expected=$(($1 * drives / (drives - parity))) stored
    stored=$("${kind}_fragment_bytes") || return
    echo "the drives have $stored bytes of fragments; expected $expected" >&2
    ((stored >= expected && stored <= expected * 102 / 100))
}

# Drops the large files of the server from the page cache. Directories and small files stay cached,
# as Stria's index does.
evict_page_cache() {
    sync -f "$work"
    # A server may delete a file meanwhile. The report shows how much was read from the drives.
    find "$work/data" -type f -size +1024k -exec dd if={} iflag=nocache count=0 status=none \; 2>/dev/null || true
}

# Destroys the drive $1. A file takes its place, because MinIO would rebuild an empty directory.
destroy_drive() {
    mv "$1" "$1.destroyed"
    touch "$1"
    wait_for 10 "the deletion of the drive" rm -rf "$1.destroyed"
}
