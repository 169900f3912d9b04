name: Prerequisites
description: Install the package managers and tools that the tests expect in the Rust image

runs:
  using: composite
  steps:
    - uses: actions/setup-node@v4
      with:
        node-version: 26
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    # The builds of actions/setup-python are for Ubuntu, and need a newer glibc than this image has.
    - shell: bash
      run: |
        micromamba create --yes --quiet --channel conda-forge --prefix /opt/python "python=$(cat .python-version)"
        ln -s /opt/python/bin/python3 /usr/local/bin/python3
    - shell: bash
      run: |
        git config --global --add safe.directory "$PWD"
        rustup component add clippy rustfmt
        apt-get update
        apt-get install -y --no-install-recommends fuse3 iproute2 nftables python3
