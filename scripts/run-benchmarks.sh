#!/usr/bin/env bash
# Runs `stria bench` over a matrix of layouts, operations and sizes, and prints the medians of several
# rounds. The systems take turns in each round, and each local server starts on empty directories.
#
#   scripts/run-benchmarks.sh [OPTIONS]
#
#   --layouts LIST       measure these of six-drives, three-hosts and one-drive, separated by commas,
#                        or all (default: one-drive, or all with --publish and without --endpoint)
#   --short              run the main cases briefly, in three rounds, and fail a drive only once
#   --quick              run only the cases of the regression gate: about a minute per system
#   --minio PATH         also measure this MinIO binary, with the same parity
#   --warp PATH          also run get, put and mixed of this warp binary on the local servers
#   --endpoint NAME=URL  also measure a running server, with the keys in AWS_ACCESS_KEY_ID and
#                        AWS_SECRET_ACCESS_KEY; can be repeated, and needs a single layout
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
#   FAILURE_ROUNDS   the number of rounds with degraded reads and a rebuild
#   LARGE_OBJECTS    the number of 10 MiB objects in a single pass; a rebuild has twice as many
#   PORT          the first of nine ports (default: 19300)
#   ROUNDS, DURATION, WARMUP, WARP_DURATION, TOLERANCE
#
# The redundant layouts need curl and jq, and three-hosts also openssl.
set -euo pipefail
top=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=scripts/benchmarks/cases.sh
. "$top/scripts/benchmarks/cases.sh"
# shellcheck source=scripts/benchmarks/servers.sh
. "$top/scripts/benchmarks/servers.sh"
# shellcheck source=scripts/benchmarks/stria.sh
. "$top/scripts/benchmarks/stria.sh"
# shellcheck source=scripts/benchmarks/minio.sh
. "$top/scripts/benchmarks/minio.sh"
# shellcheck source=scripts/benchmarks/measure.sh
. "$top/scripts/benchmarks/measure.sh"

usage() {
    sed -n '2,/^set /s/^# \{0,1\}//p' "$0" >&2
    exit 2
}

fail() {
    echo "error: $1" >&2
    exit 2
}

add_system() { labels+=("$1") kinds+=("$2") places+=("$3"); }

parse_options() {
    preset=full selected='' publish='' warp='' report_flags=()
    labels=(Stria) kinds=(stria) places=("${STRIA:-}")
    while [ $# -gt 0 ]; do
        case $1 in
        --quick | --short) preset=${1#--} ;;
        --publish) publish=yes ;;
        *)
            case $1:${2:-} in
            --layouts:?*) selected=$2 ;;
            --warp:?*) warp=$2 ;;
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
        esac
        shift
    done
    if [ ${#report_flags[@]} -gt 0 ] && [ ${#labels[@]} -gt 2 ]; then
        fail "--baseline compares two builds of Stria, so it excludes other systems"
    fi
}

# Sets `layouts`, in the order of the report: the redundant ones first.
select_layouts() {
    local layout tool tools=(taskset pgrep ${warp:+"$warp"})
    if [[ -n $publish && ${kinds[*]} != *remote* ]]; then selected=${selected:-all}; fi
    selected=${selected:-one-drive}
    for layout in ${selected//,/ }; do
        [ "$layout" = all ] || use_layout "$layout"
    done
    layouts=()
    for layout in six-drives three-hosts one-drive; do
        if [[ ,$selected, =~ ,(all|$layout), ]]; then layouts+=("$layout"); fi
    done
    if [[ ${kinds[*]} == *remote* && ${#layouts[@]} -gt 1 ]]; then
        fail "a server of --endpoint has one layout, so --layouts must name only one"
    fi
    [ "${layouts[*]}" = one-drive ] || tools+=(curl jq)
    [[ ${layouts[*]} != *three-hosts* ]] || tools+=(openssl)
    for tool in "${tools[@]}"; do
        command -v "$tool" >/dev/null || fail "$tool is not installed"
    done
}

# The servers get the first half of the CPUs that this process may use, and the client the rest.
assign_cpus() {
    local cpus half
    mapfile -t cpus < <(sed -n 's/^Cpus_allowed_list:\s*//p' /proc/self/status | tr , '\n' |
        while IFS=- read -r first last; do seq "$first" "${last:-$first}"; done)
    half=$((${#cpus[@]} / 2))
    server_cpus=${SERVER_CPUS:-$(IFS=, && echo "${cpus[*]:0:$((half > 0 ? half : 1))}")}
    client_cpus=${CLIENT_CPUS:-$(IFS=, && echo "${cpus[*]:$half}")}
    server_cores=$(taskset -c "$server_cpus" nproc)
    # The script's own polling must not take time from the servers.
    taskset -cp "$client_cpus" $$ >/dev/null
}

publish_results() {
    local current=$top/perf/results/current
    mkdir -p "$current"
    rm -f "$current"/*.svg
    cp "$results" "$current/results.jsonl"
    "$stria" bench report "$results" --plots "$current" --update "$top/README.md" --update "$top/docs/benchmarks.md" >/dev/null
    cat >"$current/README.md" <<TEXT
# Current results

\`scripts/run-benchmarks.sh --publish\` wrote this folder on $(date -u +%F). [Benchmarks](../../../docs/benchmarks.md)
summarizes it, and [results.jsonl](results.jsonl) has one line for each run.

- Cases: $preset. Layouts: ${layouts[*]}.
- Server: CPUs $server_cpus, data on $(findmnt -no FSTYPE -T "$work" | head -1) (\`$(findmnt -no FS-OPTIONS -T "$work" | grep -qw discard || printf no)discard\`). Client: CPUs $client_cpus.
- Stria options: \`--cores $server_cores${SERVE_FLAGS:+ $SERVE_FLAGS}\`
$(for i in "${!labels[@]}"; do [ "${kinds[i]}" = remote ] || echo "- ${labels[i]}: \`$("${places[i]}" --version | sed -n 1p)\`"; done)
TEXT
    [ -z "$warp" ] || echo "- warp: \`$("$warp" --version | sed -n 1p)\`" >>"$current/README.md"
}

parse_options "$@"
select_layouts
use_preset "$preset"
if [ -z "${STRIA:-}" ]; then
    profile=release
    [ -z "$publish" ] || profile=dist
    (cd "$top" && cargo build --profile "$profile" --bin stria)
    places[0]=$top/target/$profile/stria
fi
stria=${places[0]} port=${PORT:-19300} out=${OUT:-$top/target/benchmarks}
choose_address "$@"
assign_cpus

mkdir -p "$out" "${DATA_PARENT:-$top/target}"
work=$(realpath "$(mktemp -d "${DATA_PARENT:-$top/target}/benchmark-XXXXXX")")
trap 'stop_server; rm -rf "$work"' EXIT
results=$out/results.jsonl
rm -f "$results"
for round in $(seq "$rounds"); do
    for layout in "${layouts[@]}"; do
        use_layout "$layout"
        for turn in "${!labels[@]}"; do
            # Rotate the order, so that no system always runs first.
            system=$(((turn + round - 1) % ${#labels[@]}))
            label=${labels[system]} kind=${kinds[system]} place=${places[system]}
            if [ "$kind" = remote ]; then
                measure_remote
            else
                measure_healthy
                if ((parity > 0 && round <= failure_rounds)); then measure_failure; fi
            fi
        done
    done
done

echo "results and charts are in $out" >&2
"$stria" bench report "$results" --plots "$out" "${report_flags[@]}"
[ -z "$publish" ] || publish_results
