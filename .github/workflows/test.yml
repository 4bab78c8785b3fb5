name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 75
    env:
      PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # tests/released runs the released commit
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make .venv/gguf && test -e .venv/gguf
      - run: make lint lint-platforms test-all

  desktop:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
        python: ["3.11", "3.15"]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install -c constraints.txt -e '.[engine,dev]'
      - run: meshd install gguf
      - run: python -m pytest -q -n 2 -m 'not soak and not netns' @tests/platforms/portable.txt
      - name: A real model answers while a node is killed
        run: meshd demo
      - name: The system's service manager runs a node
        env:
          SUDO: ${{ runner.os == 'macOS' && 'sudo' || 'env' }}
        run: |
          mkdir state && echo 'model = "hash:8"' > state/meshd.toml
          "$SUDO" "$(command -v meshd)" service install --state-dir state
          meshd wait --ready
          meshd ask 'Are you there?' --max-tokens 8
          "$SUDO" "$(command -v meshd)" service uninstall --state-dir state
      - name: GGUF models
        run: python -m pytest -q -m 'not soak' tests/inference/llama

  termux:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Termux's packages and Android's libc, in a container
        run: |
          docker run --rm --security-opt seccomp=unconfined -v "$PWD:/src:ro" termux/termux-docker:aarch64 bash -exc '
            pkg install -y python python-cryptography python-numpy rust binutils
            cp -r /src meshd && cd meshd
            ANDROID_API_LEVEL=24 pip install -e . pytest pytest-xdist hypothesis msgpack
            python -m pytest -q tests/platforms tests/room/failures/test_faults.py'
