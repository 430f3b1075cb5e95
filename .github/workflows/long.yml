name: long

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_call: # the wheels workflow calls this workflow before a release
  workflow_dispatch:

permissions:
  contents: read

jobs:
  stages:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests check out earlier releases from the git history
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - id: list
        run: echo "names=$(python3 -m tests.long --list)" >>"$GITHUB_OUTPUT"

  stage:
    needs: stages
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.stages.outputs.names) }}
    env:
      STAGE: ${{ matrix.stage }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests check out earlier releases from the git history
      - if: matrix.stage == 'free-threads' # provides python3.15t
        uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15t"
      - name: Install Python, GCC, Java, Maven and Node
        run: |
          .ci/toolchain "$HOME/toolchain"
          echo "$HOME/toolchain/bin" >>"$GITHUB_PATH"
          echo "JAVA_HOME=$HOME/toolchain/lib/jvm" >>"$GITHUB_ENV"
      - name: Install micromamba # needs $CONDA, which ubuntu-24.04 sets; check before changing the image
        run: |
          "$CONDA/bin/conda" create -q -y -p "$HOME/micromamba" --override-channels -c conda-forge micromamba
          sudo ln -s "$HOME/micromamba/bin/micromamba" /usr/local/bin
      - name: Let the tests create network namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make test-long ARGS="$STAGE"

  servers: # covers more server versions; the stages above use the newest Valkey and Ubuntu's Redis
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        image: ["redis:7.0", "redis:8.0", "valkey/valkey:8.1"]
    env:
      IMAGE: ${{ matrix.image }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0 # the tests check out earlier releases from the git history
      - name: Install Python, GCC, Java, Maven and Node
        run: |
          .ci/toolchain "$HOME/toolchain"
          echo "$HOME/toolchain/bin" >>"$GITHUB_PATH"
          echo "JAVA_HOME=$HOME/toolchain/lib/jvm" >>"$GITHUB_ENV"
      - name: Take the server program out of its image
        run: |
          server=${IMAGE%%[:/]*}-server
          docker cp --follow-link "$(docker create "$IMAGE"):/usr/local/bin/$server" redis-server
          sudo install redis-server /usr/local/bin
      - name: Let the tests create network namespaces
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: make test-long ARGS="cases timing" OPTIONS="-k redis-"

  windows: # Redis has no build for Windows, so the servers run in WSL
    runs-on: windows-2025
    timeout-minutes: 30
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-python@6d4fd22b20465ccc0f7354476588e8df7c9ca0e0 # v7.1.0
        with:
          python-version: "3.15"
      - name: Install Redis in WSL
        run: |
          wsl --install Ubuntu-24.04 --web-download --no-launch
          wsl --user root -- apt-get update -q
          wsl --user root -- apt-get install -q -y redis-server
      - run: python -m pip install --group installed ".[cli,cron,embedded]"
      - run: python -m tests.long.windows
