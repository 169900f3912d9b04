#!/bin/sh
# mc admin: users, groups, policies and access keys through MinIO's admin API, and what they may do afterwards.
. "$(dirname "$0")/common.sh"
bucket=mc-admin
m() { "$STRIA_CLIENTS_TOOLS/mc" --config-dir "$dir/mca.config" --quiet --no-color "$@"; }
a() { m admin "$@"; }

# does WHAT COMMAND...: the command succeeds.
does() {
    what=$1
    shift
    "$@" >"$dir/mca.out" 2>&1 || fail "$what: $(cat "$dir/mca.out")"
    checks=$((checks + 1))
}

# refuses WHAT TEXT COMMAND...: the command fails and says TEXT.
refuses() {
    what=$1
    text=$2
    shift 2
    if "$@" >"$dir/mca.out" 2>&1; then fail "$what: it was not refused"; fi
    grep -qi -- "$text" "$dir/mca.out" || fail "$what: $(cat "$dir/mca.out")"
    checks=$((checks + 1))
}

# says WHAT TEXT COMMAND...: the command succeeds and prints TEXT.
says() {
    what=$1
    text=$2
    shift 2
    "$@" >"$dir/mca.out" 2>&1 || fail "$what: $(cat "$dir/mca.out")"
    grep -q -- "$text" "$dir/mca.out" || fail "$what: no '$text' in $(cat "$dir/mca.out")"
    checks=$((checks + 1))
}

# alias NAME KEY SECRET: mc knows the server under this name, with these credentials.
alias_of() { m alias set "$1" "$STRIA_ENDPOINT" "$2" "$3" --api S3v4 --path on >"$dir/mca.out" 2>&1; }

alias_of root "$AWS_ACCESS_KEY_ID" "$AWS_SECRET_ACCESS_KEY" || fail "alias: $(cat "$dir/mca.out")"
m mb "root/$bucket" >"$dir/mca.out"
echo text | m pipe "root/$bucket/key" >"$dir/mca.out"
# Other clients may have left buckets.
says "info" " $(m ls root | wc -l) Bucket" a info root
says "info --json" '"mode": *"online"' a info root --json

# Users
does "user add" a user add root ann secret-of-ann
refuses "a short secret" "secret key" a user add root bob short
refuses "root's own key" "access key" a user add root "$AWS_ACCESS_KEY_ID" secret-of-bob
alias_of ann ann secret-of-ann || fail "a user cannot sign: $(cat "$dir/mca.out")"
refuses "nothing is permitted at first" "denied\|permission" m cat "ann/$bucket/key"
does "policy attach" a policy attach root readonly --user ann
does "policy attach again, which mc forgives" a policy attach root readonly --user ann
says "readonly reads" text m cat "ann/$bucket/key"
refuses "readonly does not write" "denied\|permission" m cp "$dir/noise" "ann/$bucket/new"
refuses "readonly is no administrator" "denied\|permission" a user list ann
says "user list" "ann" a user list root
says "user info" "readonly" a user info root ann
refuses "an unknown user" "does not exist" a user info root unknown
does "user disable" a user disable root ann
refuses "a disabled user cannot sign" "." m cat "ann/$bucket/key"
says "user list" "disabled" a user list root
does "user enable" a user enable root ann
says "an enabled user reads" text m cat "ann/$bucket/key"

# Policies
cat >"$dir/mca.json" <<EOF
{"Version": "2012-10-17", "Statement": [
  {"Effect": "Allow", "Action": ["s3:PutObject"], "Resource": ["arn:aws:s3:::$bucket/*"]},
  {"Effect": "Allow", "Action": ["admin:ListUsers"]}]}
EOF
does "policy create" a policy create root writer "$dir/mca.json"
does "policy create again" a policy create root writer "$dir/mca.json"
echo '{"Version": "2012-10-17", "Statement": [{"Effect": "Maybe"}]}' >"$dir/mca.bad"
refuses "a bad policy" "." a policy create root bad "$dir/mca.bad"
says "policy list" writer a policy list root
says "policy list" readwrite a policy list root
says "policy info" "s3:PutObject" a policy info root writer
does "policy attach" a policy attach root writer --user ann
does "a policy of one's own" m cp "$dir/noise" "ann/$bucket/new"
says "admin:ListUsers" ann a user list ann
says "policy entities" ann a policy entities root --policy writer
refuses "a policy in use" "." a policy remove root writer
does "policy detach" a policy detach root writer --user ann
refuses "a detached policy" "denied\|permission" m cp "$dir/noise" "ann/$bucket/new"
does "policy remove" a policy remove root writer
refuses "a removed policy" "does not exist" a policy info root writer

# Groups
does "group add" a group add root writers ann
does "policy attach to a group" a policy attach root readwrite --group writers
does "a group's policy" m cp "$dir/noise" "ann/$bucket/new"
says "group info" ann a group info root writers
says "group list" writers a group list root
does "group disable" a group disable root writers
refuses "a disabled group" "denied\|permission" m cp "$dir/noise" "ann/$bucket/new"
does "group enable" a group enable root writers
does "an enabled group" m cp "$dir/noise" "ann/$bucket/new"
refuses "a group with users" "not empty" a group remove root writers
does "group remove of a user" a group remove root writers ann
does "group remove" a group remove root writers
refuses "a removed group" "does not exist" a group info root writers

# Access keys
echo '{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::*"}]}' >"$dir/mca.json"
does "accesskey create" a accesskey create root ann --access-key ann-lists --secret-key secret-of-key --policy "$dir/mca.json" --name lists
alias_of lists ann-lists secret-of-key || fail "an access key cannot sign: $(cat "$dir/mca.out")"
refuses "a key cannot exceed its user" "denied" m ls "lists/$bucket"
does "policy attach" a policy attach root readwrite --user ann
does "a key with a policy lists" m ls "lists/$bucket"
refuses "a key with a policy does not read" "denied\|permission" m cat "lists/$bucket/key"
says "accesskey list" ann-lists a accesskey list root ann
says "accesskey info" ann a accesskey info root ann-lists
does "accesskey edit" a accesskey edit root ann-lists --secret-key another-secret
refuses "the old secret" "." m ls "lists/$bucket"
alias_of lists ann-lists another-secret || fail "the new secret: $(cat "$dir/mca.out")"
does "accesskey disable" a accesskey disable root ann-lists
refuses "a disabled key" "." m ls "lists/$bucket"
does "accesskey enable" a accesskey enable root ann-lists
does "an enabled key" m ls "lists/$bucket"
does "accesskey remove" a accesskey remove root ann-lists
refuses "a removed key" "." m ls "lists/$bucket"
refuses "a name that others may want" "admin:CreateServiceAccount" a user svcacct add ann ann --access-key ann-self --secret-key secret-of-key
does "a key of one's own" a user svcacct add ann ann
says "svcacct list" '[0-9A-Z]\{20\}' a user svcacct list ann ann
does "a key that ends" a accesskey create root ann --access-key ann-ends --secret-key secret-of-key --expiry-duration 15s
alias_of ends ann-ends secret-of-key || fail "before its end: $(cat "$dir/mca.out")"
sleep 16
refuses "an expired key" "denied" m ls "ends/$bucket"

# Quotas
does "quota set" m quota set "root/$bucket" --size 1KiB
says "quota info" "1.0 KiB\|1024" m quota info "root/$bucket"
head -c 2048 /dev/zero >"$dir/mca.large"
refuses "an object beyond the quota" "." m cp "$dir/mca.large" "root/$bucket/large"
does "quota clear" m quota clear "root/$bucket"
does "no quota any more" m cp "$dir/mca.large" "root/$bucket/large"

# What there is not
refuses "config" "." a config get root api
refuses "heal" "." a heal root

does "user remove" a user remove root ann
refuses "a removed user" "." m ls "ann/$bucket"
refuses "a key of a removed user" "." env MC_HOST_gone="$STRIA_ENDPOINT" "$STRIA_CLIENTS_TOOLS/mc" ls "gone/$bucket"
m rb --force "root/$bucket" >"$dir/mca.out"
rm -rf "$dir/mca".*
finish "$(sed 's/.*@v0.0.0-//' "$STRIA_CLIENTS_TOOLS/mc.pin")" \
    "mc admin: info, users, groups, policies, access keys with a policy, with an end, disabled; refusals"
