# shellcheck shell=bash disable=SC2034,SC2154 # The parts of run-benchmarks.sh share variables.
#
# Stria as a kind of server; see servers.sh. Each host has three ports: S3, admin and peer.

cluster_secret=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')

stria_start_host() {
    local first_port=$((port + 3 * ($1 - 1))) paths flags environment
    mapfile -t paths < <(drives_of_host "$1")
    read -ra flags <<<"${SERVE_FLAGS:-}"
    environment=("STRIA_ROOT_ACCESS_KEY=$access_key" "STRIA_ROOT_SECRET_KEY=$secret_key")
    if ((drives == 1)); then
        flags+=(--data "${paths[0]}")
    else
        flags+=("${paths[@]/#/--drive=}" --allow-shared-drives true --node-listen "127.0.0.1:$((first_port + 2))")
    fi
    if ((hosts > 1)); then
        environment+=("STRIA_CLUSTER_SECRET=$cluster_secret")
        flags+=(--node-id "$1" --location "host=host$1")
        flags+=(--seeds "$(seq -s , -f 127.0.0.1:%g $((port + 2)) 3 $((port + 3 * hosts)))")
    fi
    [ "$scheme" = http ] || flags+=(--tls-cert "$certs/public.crt" --tls-key "$certs/private.key")
    env "${environment[@]}" taskset -c "$server_cpus" "$place" serve --cores "$server_cores" \
        --listen "$(s3_address "$1")" --admin-listen "127.0.0.1:$((first_port + 1))" "${flags[@]}" &
}

# Runs jq with the arguments $@ on the cluster's status.
stria_status() {
    curl -fsS --noproxy '*' --max-time 10 --aws-sigv4 aws:amz:us-east-1:stria --user "$access_key:$secret_key" \
        --header "x-amz-content-sha256: $(sha256sum </dev/null | cut -d ' ' -f 1)" \
        "http://127.0.0.1:$((port + 1))/cluster/status" | jq -e "$@"
}

stria_is_healthy() {
    stria_status ".settings.erasure_profile == \"$((drives - parity))+$parity\"
        and ($hosts == 1 or .settings.failure_domain == \"host\")
        and ([.drives[] | select(.is_up and .pgs > 0)] | length) == $drives
        and .pgs_unavailable + .pgs_degraded + .pgs_misplaced + .erasure.degraded_bytes == 0"
}

# The PGs of the failed drive get new replicas at once. Those backfills must not count as the CPU
# time of degraded reads.
stria_is_degraded() {
    stria_status "([.drives[] | select(.is_up)] | length) == $drives - 1
        and .pgs_unavailable + .pgs_degraded == 0 and .erasure.margin == $parity - 1
        and .erasure.bytes_by_margin[\"$parity\"] == 0"
}

stria_fragment_bytes() {
    # shellcheck disable=SC2016 # The variable is jq's.
    stria_status --arg drive "${1:-}" \
        '[.drives[] | select(.is_up and ($drive == "" or .drive == $drive)) | .erasure.fragment_bytes] | add // 0'
}

stria_replace_drive() {
    STRIA_ROOT_ACCESS_KEY=$access_key STRIA_ROOT_SECRET_KEY=$secret_key \
        "$place" drive replace "$1" --data "$work/data/1-1" --admin-listen "127.0.0.1:$((port + 1))"
}
