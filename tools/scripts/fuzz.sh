#!/usr/bin/env bash
# Runs fuzz targets under libFuzzer, and fails if any of them finds a failing input.
#
# Usage: fuzz.sh SECONDS [TARGET...]. Without a target, each of them runs for SECONDS. New inputs
# go to target/fuzz/corpus, and failing ones to target/fuzz/failures. Needs a C++ compiler.
set -euo pipefail
cd "$(dirname "$0")/../.."

seconds=${1:?usage: fuzz.sh SECONDS [TARGET...]}
shift
targets=("$@")
[ $# -gt 0 ] || mapfile -t targets < <(basename -s .rs tools/fuzz/libfuzzer/fuzz_targets/*.rs)
work=${CARGO_TARGET_DIR:-target}/fuzz
# With an explicit target, build scripts are not instrumented.
host=$(rustc -vV | sed -n 's/^host: //p')
RUSTFLAGS="--cfg fuzzing -C passes=sancov-module -C llvm-args=-sanitizer-coverage-level=4
    -C llvm-args=-sanitizer-coverage-inline-8bit-counters -C llvm-args=-sanitizer-coverage-pc-table
    -C llvm-args=-sanitizer-coverage-trace-compares"
RUSTFLAGS=${RUSTFLAGS//$'\n'/} cargo build --manifest-path tools/fuzz/libfuzzer/Cargo.toml \
    --target "$host" --target-dir "$work" "${targets[@]/#/--bin=}"

failed=()
for target in "${targets[@]}"; do
    mkdir -p "$work/corpus/$target" "$work/failures"
    "$work/$host/debug/$target" "$work/corpus/$target" "tools/fuzz/corpus/$target" \
        -max_total_time="$seconds" -timeout=30 -verbosity=0 -print_final_stats=1 \
        -artifact_prefix="$work/failures/$target-" || failed+=("$target")
done
if [ ${#failed[@]} -gt 0 ]; then
    echo "error: these targets have failed: ${failed[*]}; their inputs are in $work/failures" >&2
    exit 1
fi
