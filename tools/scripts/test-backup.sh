#!/usr/bin/env bash
# Backs up an erasure-coded cluster under load into a real MinIO, destroys it, and restores it.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools/scripts/install-test-servers.sh
PATH=$(realpath "${CARGO_TARGET_DIR:-target}/tools/bin"):$PATH

data=$(mktemp -d) address=127.0.0.61:19610
export REMOTE_ACCESS_KEY=backup-user REMOTE_SECRET_KEY=backup-password
MINIO_ROOT_USER=$REMOTE_ACCESS_KEY MINIO_ROOT_PASSWORD=$REMOTE_SECRET_KEY MINIO_BROWSER=off MINIO_UPDATE=off \
    minio server --quiet --address "$address" "$data" &
minio=$!
trap 'kill "$minio"; wait; rm -rf "$data"' EXIT
curl --silent --show-error --fail --retry 60 --retry-delay 1 --retry-all-errors --noproxy '*' --request PUT \
    --aws-sigv4 aws:amz:us-east-1:s3 --user "$REMOTE_ACCESS_KEY:$REMOTE_SECRET_KEY" \
    --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "http://$address/backups"

BACKUP_TEST_REPOSITORY=s3+http://$address/backups/stria BACKUP_TEST_DRIVES=5 BACKUP_TEST_ROUNDS=200 \
    cargo test --test e2e -- --include-ignored --nocapture cluster_is_backed_up_under_load
