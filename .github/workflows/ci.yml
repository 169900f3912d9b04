name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests install Debian packages, and use io_uring, loop devices, FUSE and network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prerequisites
      - name: Run every turn of the costly suites at night
        if: github.event_name == 'schedule'
        run: echo STRIA_CI_TURN=all >>"$GITHUB_ENV"
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs
          path: target/ci
      - uses: actions/upload-artifact@v4
        with:
          name: book
          path: target/book

  advisories:
    uses: ./.github/workflows/advisories.yml

  operator:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup component add clippy rustfmt
      - run: cluster/operator/check.sh

  s3-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prerequisites
      - uses: actions/checkout@v4
        with:
          repository: ceph/s3-tests
          ref: 8f0ae7b404a3a2fcf7038bf1e6bf29544fe9b6a3
          path: target/ceph-s3-tests
          persist-credentials: false
      - run: cargo xtask s3-tests target/ceph-s3-tests

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 355
    env:
      # Each run resumes where the last one ended, and compares its speed with the last good build.
      STATE: |
        target/nightly/results
        target/nightly/target/benchmark-baseline
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --ulimit memlock=-1 --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prerequisites
      - uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: 25
      - name: Install Maven
        env:
          VERSION: 3.10.3
        run: |
          curl -fsSL "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz" |
            tar -xzC /opt
          echo "/opt/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
      - name: Install the prerequisites of the nightly tier
        run: >-
          apt-get install -y --no-install-recommends busybox-static cpio docker.io
          libisal-dev linux-image-6.12-amd64 nginx qemu-system-x86
      - run: rustup target add aarch64-unknown-linux-gnu
      - uses: actions/cache/restore@v4
        with:
          path: ${{ env.STATE }}
          key: nightly-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: nightly-
      - name: Run the nightly tier
        run: |
          cargo xtask nightly --hours 5 || { [ $? = 77 ] && echo "::warning::Some parts are left for the next night"; }
      - uses: actions/cache/save@v4
        if: always()
        with:
          path: ${{ env.STATE }}
          key: nightly-${{ github.run_id }}-${{ github.run_attempt }}
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: nightly-results
          path: target/nightly/results
