name: test

on:
  push:
    branches: [main] # Other branches would run twice for a pull request.
  pull_request:
  workflow_call: # by release.yml

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  first-group:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-24.04, macos-15]
        python: ["3.11", "3.15"]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: PYTHON=python${{ matrix.python }} scripts/test

  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests need root on Debian 12, and create namespaces and a Docker daemon. That daemon's files can't be on
    # the container's own overlay file system, so /tmp is a volume.
    container:
      image: buildpack-deps:bookworm
      options: --privileged --init
      volumes: [/tmp]
    env: # The checkout belongs to the runner's user, not to root.
      GIT_CONFIG_COUNT: 1
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # tests/releases runs the earlier releases from the history
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2 # for Kubernetes, an S3 server and the newest Python
      - run: .ci/run
