#!/usr/bin/env bash
# Tests external keys against a real Vault and moto's AWS KMS, and cold tiers against a real MinIO.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools/scripts/install-test-servers.sh
PATH=$(realpath "${CARGO_TARGET_DIR:-target}/tools/bin"):$PATH
cargo test --test e2e -- --include-ignored services::kms services::tier
