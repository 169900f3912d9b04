#!/usr/bin/env bash
# Starts two linked sites on this machine, shows a write travelling in each direction, and keeps them
# running until Ctrl-C. With --once it stops after the demonstration. Needs curl 7.75 or later.
#
#   tools/scripts/two-sites.sh [--once]
#
# The sites listen on 127.0.0.1: S3 on ports 9101 (east) and 9102 (west), admin on 8101 and 8102. Their
# data is temporary. STRIA is the path of the binary (default target/release/stria).
set -euo pipefail
cd "$(dirname "$0")/../.."

case ${1:-} in
"" | --once) ;;
*)
    echo "usage: tools/scripts/two-sites.sh [--once]" >&2
    exit 2
    ;;
esac
stria=${STRIA:-target/release/stria}
if [ ! -x "$stria" ]; then
    echo "building $stria, which takes a few minutes"
    cargo build --release --bin stria
fi
unset STRIA AWS_SESSION_TOKEN

data=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$data"' EXIT
east=http://127.0.0.1:9101
west=http://127.0.0.1:9102
export AWS_ACCESS_KEY_ID=demo
AWS_SECRET_ACCESS_KEY=$(head -c 16 /dev/urandom | od -An -tx1 | tr -d ' \n')
export AWS_SECRET_ACCESS_KEY

s3() {
    curl --silent --show-error --fail --aws-sigv4 aws:amz:us-east-1:s3 \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@"
}

# Repeats a command until it succeeds, for up to a minute.
await() {
    for _ in $(seq 300); do
        "$@" 2>/dev/null && return
        sleep 0.2
    done
    echo "error: no success after a minute: $*" >&2
    tail -n 5 "$data"/*.log >&2
    exit 1
}

start() {
    STRIA_ROOT_ACCESS_KEY=$AWS_ACCESS_KEY_ID STRIA_ROOT_SECRET_KEY=$AWS_SECRET_ACCESS_KEY \
        "$stria" serve --data "$data/$1" --site "$1" --site-url "$2" --listen "${2#http://}" \
        --admin-listen "127.0.0.1:$3" --cores 1 --pin false --memory 256M >"$data/$1.log" 2>&1 &
    await s3 --output /dev/null "$2/"
}

start east $east 8101
start west $west 8102
"$stria" site add west $west --endpoint $east \
    --remote-access-key "$AWS_ACCESS_KEY_ID" --remote-secret-key "$AWS_SECRET_ACCESS_KEY"

s3 --request PUT $east/demo
s3 --request PUT --data-binary 'written in east' $east/demo/one
printf '\nwest reads demo/one: '
await s3 $west/demo/one
s3 --request PUT --data-binary 'written in west' $west/demo/two
printf '\neast reads demo/two: '
await s3 $east/demo/two
printf '\n\n'
"$stria" site list --endpoint $east
[ "${1:-}" = --once ] && exit

cat <<END

Both sites run until you press Ctrl-C. In another terminal:
  export AWS_ACCESS_KEY_ID=$AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY=$AWS_SECRET_ACCESS_KEY
  aws --endpoint-url $east s3 cp README.md s3://demo/
  aws --endpoint-url $west s3 ls s3://demo/
  $stria site promote --endpoint $west
END
wait
