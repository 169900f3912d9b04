#!/usr/bin/env bash
# Tests external keys against a real Vault and against moto's AWS KMS. Installs both below the target
# directory if the machine lacks them, which needs micromamba and python3.
set -euo pipefail
cd "$(dirname "$0")/.."

tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools")
PATH=$PATH:$tools/vault/bin:$tools/moto/bin
command -v vault >/dev/null || micromamba create -y -p "$tools/vault" -c conda-forge vault=2.0.1
if ! command -v moto_server >/dev/null; then
    python3 -m venv "$tools/moto"
    "$tools/moto/bin/pip" install --quiet moto==5.2.1 flask flask-cors
fi
cargo test --workspace --test e2e -- --include-ignored services::kms
