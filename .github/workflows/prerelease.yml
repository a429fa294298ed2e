# No host has run this workflow. It has only been checked with actionlint.
name: Tests of a release

on:
  schedule:
    - cron: "17 4 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  prerelease:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        # The parts of `deploy/test prerelease`. A runner has 14 GB of disk, so no job makes more than
        # one environment with PyTorch.
        parts:
          - style docs service release python lint compilers full-size
          - pytest-prerelease
          - oldest oldest-prerelease older
          - cpu asan tsan valgrind fuzz
          - package
          - debian13
    env:
      UV_CACHE_DIR: .cache/uv # on the mount of the environments, so that uv links instead of copying
    container:
      image: debian:12
      options: --privileged --init # for network namespaces and systemd-nspawn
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
      - run: deploy/test ${{ matrix.parts }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs-${{ strategy.job-index }}
          path: build/test-logs
