name: Prerequisites
description: Install the package managers and tools that the tests expect in the Rust image

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v4
      with:
        node-version: 22
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - shell: bash
      run: |
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
        apt-get update
        apt-get install -y --no-install-recommends fuse3 iproute2 nftables python3-venv
