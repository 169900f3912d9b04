#!/usr/bin/env bash
# Tests external keys against a real Vault and moto's AWS KMS, and cold tiers against a real MinIO.
# Installs them below the target directory if the machine lacks them,
# which needs micromamba and python3.
set -euo pipefail
cd "$(dirname "$0")/../.."

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools")
PATH=$PATH:$tools/vault/bin:$tools/moto/bin:$tools/minio/bin
command -v vault >/dev/null || micromamba create -y -p "$tools/vault" -c conda-forge vault=2.0.1
command -v minio >/dev/null || micromamba create -y -p "$tools/minio" -c conda-forge minio-server=2025.01.20.14.49.07
if ! command -v moto_server >/dev/null; then
    python3 -m venv "$tools/moto"
    "$tools/moto/bin/pip" install --quiet moto==5.2.1 flask flask-cors
fi
cargo test --workspace --test e2e -- --include-ignored services::kms services::tier
