#!/usr/bin/env bash
# Times the README's two commands in a new clone of the last commit, without root. Each begins with
# nothing built. The crates are downloaded first, which is not timed. Ports 9000 and 8080 must be free.
set -euo pipefail
cd "$(dirname "$0")/../.."

serve='cargo run --release -- serve'
tests='cargo test'
user_id=65534
# The longest time for one command, in seconds.
limit=14400

fail() {
    echo "error: $1" >&2
    exit 1
}

for line in "$serve" "$tests"; do
    grep -q -E "^$line +#" README.md || fail "the README no longer begins with \`$line\`"
done

# Other users may have no access to the checkout, the toolchain or the crates, so they get copies.
home=$(mktemp -d "${TMPDIR:-/var/tmp}/stria-readme.XXXXXX")
server=
trap '[ -z "$server" ] || kill "$server" 2>/dev/null || true; rm -rf "$home"' EXIT
git clone --quiet --no-local . "$home/stria"
cargo fetch --quiet --locked
mkdir "$home/toolchain" "$home/.cargo"
cp -a "$(rustc --print sysroot)"/{bin,lib} "$home/toolchain"
for name in config.toml registry/cache registry/index; do
    (cd "${CARGO_HOME:-$HOME/.cargo}" && { [ ! -e "$name" ] || cp -a --parents "$name" "$home/.cargo"; })
done

as_user=(env -i "HOME=$home" "PATH=$home/toolchain/bin:/usr/local/bin:/usr/bin:/bin" CARGO_NET_OFFLINE=true)
if [ "$(id -u)" = 0 ]; then
    chown -R "$user_id:$user_id" "$home"
    as_user=(setpriv "--reuid=$user_id" "--regid=$user_id" --clear-groups "${as_user[@]}")
fi
cd "$home/stria"

report() {
    echo "\`$1\` took $((SECONDS / 60)) min $((SECONDS % 60)) s$2"
}

SECONDS=0
"${as_user[@]}" bash -c "exec $serve" >"$home/serve.log" 2>&1 &
server=$!
until grep -qs 'ready after' "$home/serve.log"; do
    if ! kill -0 "$server" 2>/dev/null || ((SECONDS > limit)); then
        tail -n 30 "$home/serve.log" >&2
        fail "\`$serve\` does not serve"
    fi
    sleep 1
done
report "$serve" ' until it served'
curl -fsS --noproxy '*' -o /dev/null http://127.0.0.1:9000/-/health
kill "$server"
wait "$server" || fail "the server did not stop cleanly"
server=

rm -rf target
SECONDS=0
timeout "$limit" "${as_user[@]}" bash -c "$tests" 2>&1 | tee "$home/test.log"
report "$tests" " for $(awk '/^test result: ok/ { sum += $4 } END { print sum }' "$home/test.log") tests"
