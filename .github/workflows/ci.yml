name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  lint:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: "3.13"
      - run: make lint
      - run: make test-types

  test: # each run covers both engines: the suite goes through them by itself
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run an earlier release
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: ${{ matrix.python }}
          allow-prereleases: true
      - run: .ci/bare make test # with only what the README asks for
      - run: sudo apt-get update && sudo apt-get install -y redis-server zookeeper nutcracker postgresql mariadb-server && sudo systemctl stop redis-server
      - run: make test-rest

  oldest: # the oldest allowed versions of redis-py and of each extra
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: "3.11"
      - run: sudo apt-get update && sudo apt-get install -y zookeeper postgresql mariadb-server
      - run: make test-oldest

  servers: # the suite above runs on the newest Valkey and on the Redis of Ubuntu
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        image: ["redis:7.0", "redis:8.0", "valkey/valkey:8.1"]
    env:
      IMAGE: ${{ matrix.image }}
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: "3.13"
      - name: Take the server program out of its image
        run: |
          server=${IMAGE%%[:/]*}-server
          docker cp --follow-link "$(docker create "$IMAGE"):/usr/local/bin/$server" redis-server
          sudo install redis-server /usr/local/bin
      - run: make test-all ARGS="--numprocesses=3 --dist=loadfile -k redis- --ignore=tests/long/interop --ignore=tests/project"

  sanitize:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # tests run an earlier release
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: "3.13"
      - run: sudo apt-get update && sudo apt-get install -y zookeeper postgresql mariadb-server
      - run: make sanitize

  faults:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@8e8c483db84b4bee98b60c0593521ed34d9990e8 # v6.0.1
        with:
          persist-credentials: false
      - uses: actions/setup-python@83679a892e2d95755f2dac6acb0bfd1e9ac5d548 # v6.1.0
        with:
          python-version: "3.13"
      - run: make simulate
      - run: make history
