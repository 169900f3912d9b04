# shellcheck shell=bash disable=SC2034,SC2154 # The parts of run-benchmarks.sh share variables.
#
# Measures the system `label` in the current layout, and appends the runs to `results`.

large_bytes=$((10 << 20))

progress() { echo "[$SECONDS s] round $round, $layout, $label: $*" >&2; }

bench() { env "${client_environment[@]}" "$stria" bench "$@" </dev/null; }

# Runs the benchmark $1 with the further arguments, and saves its result.
record() {
    local pids status=0
    pids=$(process_tree "${host_pids[@]}" | paste -sd ,)
    bench "$1" --label "$label" --layout "$layout_title" --save "$results" ${pids:+--pid "$pids"} "${@:2}" \
        >/dev/null 2>"$work/client-log" || status=$?
    grep -v '^kept the objects' "$work/client-log" >&2 || true
    # Status 3 means that requests failed. The report shows that, and fails in the end.
    ((status == 0 || status == 3)) || exit 2
}

run_case() {
    local flags=("${target[@]}")
    progress "$*"
    # A single connection cannot be spread over several hosts.
    if [[ "$* " == *'--connections 1 '* ]]; then flags[1]=${flags[1]%%,*}; fi
    case $* in
    *--duration*) ;;
    *--once*) flags+=(--duration 1h) ;;
    *) flags+=(--duration "$duration") ;;
    esac
    [[ $* == *--warmup* ]] || flags+=(--warmup "$warmup")
    if [[ $* =~ --condition\ (uncached|degraded) ]]; then evict_page_cache; fi
    record "$@" "${flags[@]}"
}

run_warp() {
    local options=(--noclear --bucket "warp-$1") flags=(--warmup 0)
    progress "warp $1"
    [ "$1" = put ] || options+=(--objects "$warp_objects")
    # Each host has a cache to fill.
    [ "$1" != get ] || flags=(--warmup "$((1 + hosts))s" --condition cached)
    WARP_HOST=$addresses WARP_ACCESS_KEY=$access_key WARP_SECRET_KEY=$secret_key \
        WARP_TLS=$([ "$scheme" = https ] && echo true || echo false) \
        record warp "$1" --binary "$warp" --duration "$warp_duration" "${flags[@]}" -- "${options[@]}"
}

# The caches of a remote server cannot be emptied, and each case must delete its objects.
measure_remote() {
    local arguments
    target=(--endpoint "$place") client_environment=()
    while read -ra arguments; do
        run_case "${arguments[@]}"
    done < <(sed -E '/--condition uncached/d; s/ --(keep|reuse|prefix[= ][^ ]*)//g' <<<"$cases")
}

# Writes $1 large objects to an empty server, and checks that it stores them with the layout's parity.
write_coded_objects() {
    local keep=--keep
    # Just after its start, a host of MinIO may still write without the drives of a peer.
    for _ in 1 2 3 4 5; do
        bench put --size "$large_bytes" --objects "$1" --connections 8 --prefix coded/ --once "$keep" --duration 1h \
            "${target[@]}" >>"$work/log" 2>&1 || fail_with_log "cannot write objects"
        if [ "$kind" != minio ] || has_fragments_for $(($1 * large_bytes)) &>/dev/null; then break; fi
        keep=--reuse
        sleep 2
    done
    wait_for 60 "fragments with parity $parity" has_fragments_for $(($1 * large_bytes))
}

measure_healthy() {
    local arguments benchmark
    progress start
    start_server
    ((parity == 0)) || write_coded_objects 3
    while read -ra arguments; do run_case "${arguments[@]}"; done <<<"$cases"
    for benchmark in ${warp:+get put mixed}; do run_warp "$benchmark"; done
    ((parity == 0)) || wait_for 30 "full redundancy after the cases" "${kind}_is_healthy"
    progress "delete the data"
    stop_server
}

# Succeeds once the drive $1 has $2 bytes of fragments. Sets `repair_start` to the last time at
# which it had none.
is_rebuilt() {
    local stored
    stored=$("${kind}_fragment_bytes" "$1") || return
    ((stored > 0)) || repair_start=$(date +%s.%N)
    ((stored >= $2))
}

# Replaces the drive $1 of a server with $2 large objects, and saves the times of the rebuild.
measure_rebuild() {
    local bytes=$(($2 * large_bytes)) replaced repair_start
    progress rebuild
    evict_page_cache
    # Stria's recovery yields to the clients of the previous case for up to four seconds.
    sleep 5
    rm "$1"
    mkdir "$1"
    replaced=$(date +%s.%N)
    repair_start=$replaced
    wait_for 60 "the replacement of the drive" "${kind}_replace_drive" "$1"
    wait_for $((120 + $2)) "the rebuild" is_rebuilt "$1" $((bytes / (drives - parity)))
    jq -nc --arg system "$label" --arg layout "$layout_title" "(now - $repair_start) as \$seconds | {
        format: 1, \"label\": \$system, layout: \$layout,
        workload: {title: \"Rebuild of $2 objects of 10 MiB\", parameters: {benchmark: \"rebuild\", objects: \"$2\"}},
        rebuild_delay_seconds: ($repair_start - $replaced), seconds: \$seconds,
        total: {name: \"total\", count: $2, bytes: $bytes, per_second: ($2 / \$seconds), bytes_per_second: ($bytes / \$seconds)}
    }" >>"$results"
    wait_for 10 "all fragments after the rebuild" has_fragments_for "$bytes"
}

# Measures degraded reads and a rebuild on a new server, so that all systems have the same objects.
measure_failure() {
    local objects=$((2 * large_objects)) drive=$work/data/1-2
    progress "start, and destroy a drive"
    start_server
    write_coded_objects "$objects"
    destroy_drive "$drive"
    wait_for 90 "the failure of one drive" "${kind}_is_degraded"
    run_case get --size 10M --objects "$objects" --prefix coded/ --once --reuse --condition degraded
    "${kind}_is_degraded" >/dev/null || fail_with_log "the server did not stay degraded"
    measure_rebuild "$drive" "$objects"
    stop_server
}
