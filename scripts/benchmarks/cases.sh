# shellcheck shell=bash disable=SC2034,SC2154 # The parts of run-benchmarks.sh share variables.
#
# The cases of each preset, as arguments of `stria bench`.

# Prints the cases with objects of 10 MiB. $1 is the warm-up that fills the caches of all hosts.
#
# So few of these operations fit into a timed run that those in flight at its ends would distort it.
# A single pass counts all of them, and its reads are the first of each object.
large_cases() {
    local all="--size 10M --objects $large_objects --prefix=large/ --once"
    local hot='--size 10M --objects 6 --prefix=hot/ --condition cached'
    cat <<CASES
put $all --connections 8 --keep
get $all --reuse --condition uncached
get $hot --warmup $1 --duration $slow_duration --keep
get $hot --range 64K --reuse
CASES
}

full_cases() {
    large_cases 5s
    cat <<CASES
get --size 1K --connections 1
get --size 1K --connections 64
get --size 64K
get --size 1M --objects 64 --condition cached
get --size 64M --connections 4
put --size 1K --connections 1
put --size 1K --connections 64
put --size 64K
put --size 256K
put --size 1M
put --size 64M --connections 1
multipart --size 64M --connections 4
head --connections 64
list --connections 8
delete --connections 64 --warmup 0
mixed --size 64K
CASES
}

# Deleting the objects would take as long as measuring, so they stay until the server is removed.
short_cases() {
    large_cases 1500ms
    cat <<CASES
get --size 1M --objects 8 --condition cached --keep
get --size 64K --objects 32 --condition cached --keep
get --size 1K --objects 64 --connections 64 --condition cached --keep
put --size 256K --duration $slow_duration --keep
put --size 1K --connections 64 --duration $slow_duration --keep
CASES
}

quick_cases() {
    cat <<CASES
put --size 1K --connections 64
put --size 64K
put --size 1M
get --size 1K --connections 64 --objects 1000
get --size 64K --objects 500
get --size 1M --objects 128
list --connections 8 --objects 2000
CASES
}

# Sets the cases and their timing from the preset $1 and the environment. `slow_duration` is for
# the cases in which one request can take most of a second.
use_preset() {
    case $1 in
    full)
        rounds=5 duration=10s slow_duration=10s warmup=2s failure_rounds=5
        large_objects=200 warp_duration=20s warp_objects=60
        ;;
    short)
        rounds=3 duration=1s slow_duration=1500ms warmup=400ms failure_rounds=1
        large_objects=40 warp_duration=2s warp_objects=24
        ;;
    quick)
        rounds=3 duration=2s slow_duration=2s warmup=500ms failure_rounds=0
        large_objects=40 warp_duration=2s warp_objects=24
        ;;
    esac
    rounds=${ROUNDS:-$rounds}
    duration=${DURATION:-$duration}
    slow_duration=${DURATION:-$slow_duration}
    warmup=${WARMUP:-$warmup}
    failure_rounds=${FAILURE_ROUNDS:-$failure_rounds}
    large_objects=${LARGE_OBJECTS:-$large_objects}
    warp_duration=${WARP_DURATION:-$warp_duration}
    cases=${CASES:-$("$1_cases")}
}
