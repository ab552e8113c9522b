# The jobs of .ci/run, each on a machine of its own. docs/development/contributing.md says what they check.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # The build of torch without CUDA's libraries; see the head of constraints.txt.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu

jobs:
  # Lint and the README's command, as an ordinary user.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the releases come from git
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: tools/test --lint
      - run: tools/test

  # What a user gets today: the wheel, without constraints, on the newest Python that tokenmill supports.
  install:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.14"
      - run: tools/check_install

  job:
    name: ${{ matrix.job }}
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: python:3.11-bookworm # .ci/run installs Debian's SLURM and Chromium
      # Tests kill processes, which an init must reap, and the sandbox needs namespaces.
      options: --init --privileged --shm-size=2g
    strategy:
      fail-fast: false
      matrix:
        job: [types, readme, data, models, runs, slow, slurm, gpu, releases, faults]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      # The checkout belongs to another user than the container's, and tests have homes of their own.
      - run: git config --system --add safe.directory '*'
      - uses: mamba-org/setup-micromamba@v2 # .ci/run takes the S3 servers from conda-forge
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run ${{ matrix.job }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: logs-${{ matrix.job }}
          path: .cache/test/*.log
          include-hidden-files: true
