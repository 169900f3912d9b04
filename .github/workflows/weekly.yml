name: Weekly

on:
  schedule:
    - cron: "43 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  coverage:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prerequisites
      - run: rustup component add llvm-tools
      - name: Require that the tests execute 80% of the lines
        run: cargo xtask coverage --all
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: coverage
          path: target/coverage/html

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # Each run continues with the inputs that the earlier ones have found.
      - uses: actions/cache/restore@v4
        with:
          path: target/fuzz/corpus
          key: fuzz-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: fuzz-
      - name: Run each target under libFuzzer for ten minutes
        run: tools/scripts/fuzz.sh 600
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: target/fuzz/corpus
          key: fuzz-${{ github.run_id }}-${{ github.run_attempt }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: fuzz-failures
          path: target/fuzz/failures
