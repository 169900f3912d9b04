name: Advisories

# The RustSec database needs the network, so this check is not part of `cargo xtask`.
on: workflow_call

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo install cargo-deny --locked --debug --version 0.20.2
      - run: cargo deny --locked check advisories
      - run: cargo deny --locked --manifest-path cluster/operator/Cargo.toml check advisories
