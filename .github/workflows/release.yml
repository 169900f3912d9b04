name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  advisories:
    uses: ./.github/workflows/advisories.yml

  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag names the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: azure/setup-helm@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo xtask package all
      - run: cargo xtask package operator
      - name: Run the conformance cases against the packaged binary
        run: |
          tar -C "$RUNNER_TEMP" --strip-components=1 -xf target/package/stria-*-linux-*.tar.gz
          cargo run --locked --package stria-conformance -- --binary "$RUNNER_TEMP/bin/stria" --topology drives
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          # The chart is the same for both architectures.
          path: |
            target/package/*.deb
            target/package/*.tar.gz
            ${{ runner.arch == 'X64' && 'target/package/*.tgz' || '' }}
          if-no-files-found: error

  publish:
    needs: [advisories, packages]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - uses: actions/checkout@v4
        with:
          path: source
          fetch-depth: 0
          persist-credentials: false
      - name: Take the measurements of 0.1 from the history
        if: startsWith(github.ref_name, 'v0.1.')
        run: source/tools/scripts/archive-results.sh
      - run: sha256sum stria* >SHA256SUMS
      - name: Create the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: >-
          gh release create "$GITHUB_REF_NAME" stria* SHA256SUMS --verify-tag --prerelease="$IS_PRERELEASE"
          --title "Stria ${GITHUB_REF_NAME#v}"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
