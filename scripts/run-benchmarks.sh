#!/usr/bin/env bash
# Runs `stria bench` over a matrix of operations and sizes, and prints the medians of several rounds.
# The systems take turns in each round, and each local server starts on an empty directory.
#
#   scripts/run-benchmarks.sh [OPTIONS]
#
#   --quick              run fewer and shorter cases: about a minute per system
#   --minio PATH         also measure this MinIO binary
#   --endpoint NAME=URL  also measure a running server, with the keys in AWS_ACCESS_KEY_ID and
#                        AWS_SECRET_ACCESS_KEY; can be repeated
#   --baseline PATH      also measure this Stria binary, and exit with 1 if STRIA is slower
#   --publish            store the results in perf/results/current, and update the tables and
#                        charts of README.md and docs/benchmarks.md
#
# These environment variables are optional:
#
#   STRIA         the server and load generator (default: a release build, or dist with --publish)
#   SERVE_FLAGS   further options of `stria serve`
#   SERVER_CPUS, CLIENT_CPUS   CPU lists for taskset (default: half of the CPUs each)
#   DATA_PARENT   a directory on the drive to measure (default: target)
#   OUT           the directory for results and charts (default: target/benchmarks)
#   CASES         arguments of `stria bench`, one case per line
#   ROUNDS, DURATION, WARMUP, TOLERANCE, PORT
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)

full_cases='put --size 1K --connections 1
put --size 1K --connections 64
put --size 64K
put --size 1M
put --size 64M --connections 1
multipart --size 64M --connections 4
get --size 1K --connections 1
get --size 1K --connections 64
get --size 64K
get --size 1M
get --size 64M --connections 4
head --connections 64
list --connections 8
delete --connections 64 --warmup 0
mixed --size 64K'
quick_cases='put --size 1K --connections 64
put --size 64K
put --size 1M
get --size 1K --connections 64 --objects 1000
get --size 64K --objects 500
get --size 1M --objects 128
list --connections 8 --objects 2000'

usage() {
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2
    exit 2
}

cases=$full_cases rounds=5 duration=10s warmup=2s publish='' report_flags=()
labels=(Stria) kinds=(stria) places=("${STRIA:-}")
add_system() { labels+=("$1") kinds+=("$2") places+=("$3"); }
while [ $# -gt 0 ]; do
    case $1 in
    --quick) cases=$quick_cases rounds=3 duration=2s warmup=500ms ;;
    --publish) publish=yes ;;
    --minio | --baseline | --endpoint)
        case $1:${2:-} in
        --minio:?*) add_system MinIO minio "$2" ;;
        --endpoint:?*=?*) add_system "${2%%=*}" remote "${2#*=}" ;;
        --baseline:?*)
            add_system Baseline stria "$2"
            report_flags=(--baseline Baseline --tolerance "${TOLERANCE:-10}")
            ;;
        *) usage ;;
        esac
        shift
        ;;
    *) usage ;;
    esac
    shift
done
if [ ${#report_flags[@]} -gt 0 ] && [ ${#labels[@]} -gt 2 ]; then
    echo "error: --baseline compares two builds of Stria, so it excludes other systems" >&2
    exit 2
fi
if [ -z "${STRIA:-}" ]; then
    profile=release
    [ -z "$publish" ] || profile=dist
    (cd "$top" && cargo build --profile "$profile" --bin stria)
    places[0]=$top/target/$profile/stria
fi
stria=${places[0]} port=${PORT:-19300} out=${OUT:-$top/target/benchmarks}

# The servers get the first half of the CPUs that this process may use, and the client the rest.
mapfile -t cpus < <(sed -n 's/^Cpus_allowed_list:\s*//p' /proc/self/status | tr , '\n' |
    while IFS=- read -r first last; do seq "$first" "${last:-$first}"; done)
half=$((${#cpus[@]} / 2))
server_cpus=${SERVER_CPUS:-$(IFS=, && echo "${cpus[*]:0:$((half > 0 ? half : 1))}")}
client_cpus=${CLIENT_CPUS:-$(IFS=, && echo "${cpus[*]:$half}")}
server_cores=$(taskset -c "$server_cpus" nproc)

mkdir -p "$out" "${DATA_PARENT:-$top/target}"
work=$(mktemp -d "${DATA_PARENT:-$top/target}/benchmark-XXXXXX") pid=
access_key=benchmark secret_key=$(od -An -N16 -tx1 /dev/urandom | tr -d ' ')

stop_server() {
    [ -z "$pid" ] || { kill -9 "$pid" && wait "$pid"; } 2>/dev/null || true
    pid=
    rm -rf "$work/data"
}
trap 'stop_server; rm -rf "$work"' EXIT

# Starts the server of kind $1 from the binary $2, and waits until it accepts writes.
start_server() {
    if [ "$1" = minio ]; then
        MINIO_ROOT_USER=$access_key MINIO_ROOT_PASSWORD=$secret_key MINIO_BROWSER=off MINIO_UPDATE=off \
            taskset -c "$server_cpus" "$2" server --quiet --address "127.0.0.1:$port" \
            --certs-dir "$work/certs" "$work/data" >"$work/log" 2>&1 &
    else
        # shellcheck disable=SC2086
        STRIA_ROOT_ACCESS_KEY=$access_key STRIA_ROOT_SECRET_KEY="$secret_key" \
            taskset -c "$server_cpus" "$2" serve --data "$work/data" --cores "$server_cores" \
            --listen "127.0.0.1:$port" --admin-listen "127.0.0.1:$((port + 1))" ${SERVE_FLAGS:-} >"$work/log" 2>&1 &
    fi
    pid=$!
    target=(--endpoint "127.0.0.1:$port" --access-key "$access_key" --secret-key "$secret_key" --pid "$pid")
    for _ in $(seq 300); do
        kill -0 "$pid" 2>/dev/null || break
        "$stria" bench head --objects 1 --connections 1 --warmup 0 --duration 100ms "${target[@]}" &>/dev/null && return
        sleep 0.2
    done
    echo "error: $2 did not start" >&2
    tail "$work/log" >&2
    exit 2
}

results=$out/results.jsonl
rm -f "$results"
for round in $(seq "${ROUNDS:-$rounds}"); do
    for turn in "${!labels[@]}"; do
        # Rotate the order, so that no system always runs first.
        system=$(((turn + round - 1) % ${#labels[@]}))
        target=(--endpoint "${places[system]}")
        [ "${kinds[system]}" = remote ] || start_server "${kinds[system]}" "${places[system]}"
        while read -ra arguments; do
            echo "round $round, ${labels[system]}: ${arguments[*]}" >&2
            [[ ${arguments[*]} == *--warmup* ]] || arguments+=(--warmup "${WARMUP:-$warmup}")
            # Status 3 means that requests failed. The report shows that, and fails in the end.
            taskset -c "$client_cpus" "$stria" bench "${arguments[@]}" "${target[@]}" --label "${labels[system]}" \
                --duration "${DURATION:-$duration}" --save "$results" >/dev/null || [ $? = 3 ] || exit 2
        done <<<"${CASES:-$cases}"
        stop_server
    done
done

echo "results and charts are in $out" >&2
"$stria" bench report "$results" --plots "$out" "${report_flags[@]}"
if [ -n "$publish" ]; then
    current=$top/perf/results/current
    mkdir -p "$current"
    cp "$results" "$current/results.jsonl"
    "$stria" bench report "$results" --plots "$current" --update "$top/README.md" --update "$top/docs/benchmarks.md" >/dev/null
    cat >"$current/README.md" <<TEXT
# Current results

\`scripts/run-benchmarks.sh --publish\` wrote this folder on $(date -u +%F). [Benchmarks](../../../docs/benchmarks.md)
summarizes it, and [results.jsonl](results.jsonl) has one line for each run.

- Server: CPUs $server_cpus, data on $(findmnt -no FSTYPE -T "$work" | head -1). Client: CPUs $client_cpus.
- Stria options: \`--cores $server_cores${SERVE_FLAGS:+ $SERVE_FLAGS}\`
$(for i in "${!labels[@]}"; do [ "${kinds[i]}" = remote ] || echo "- ${labels[i]}: \`$("${places[i]}" --version | sed -n 1p)\`"; done)
TEXT
fi
