# No host has run this workflow. It has only been checked with actionlint.
name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        # A runner has 14 GB of disk, so no job makes more than one environment with PyTorch.
        parts:
          - style docs service release python lint
          - oldest older asan-quick
    env:
      UV_CACHE_DIR: .cache/uv # on the mount of the environments, so that uv links instead of copying
    container:
      image: debian:12
      options: --privileged --init # for network namespaces
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates git
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests build earlier releases
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: deploy/install-toolchain
      - run: .ci/run ${{ matrix.parts }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ strategy.job-index }}
          path: build/test-logs

  readme:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        image: ["ubuntu:22.04", "ubuntu:24.04", "debian:13"]
    container:
      image: ${{ matrix.image }}
      options: --init
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - run: apt-get update && apt-get install -y --no-install-recommends bzip2 ca-certificates python3-venv
      - run: rm -r /var/lib/apt/lists/*
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: deploy/install-toolchain
      - run: tests/package/readme.sh
