#!/usr/bin/env bash
# Checks the operator's format and lints, and runs its tests that need no Kubernetes.
#
# UPDATE_EXPECT=1 writes deploy/crd.yaml. STRIA_OPERATOR_SEEDS sets the number of random runs of the model.
set -euo pipefail
cd "$(dirname "$0")"
cargo fmt --check
cargo clippy --locked --quiet --all-targets -- --deny warnings
cargo test --locked --quiet
