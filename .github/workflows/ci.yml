# The project's own script, .ci/run, on every Python that is supported; the oldest Flower is part of it.
name: ci
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "${{ matrix.python }}" }
      - run: .ci/run
  flower:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        flower: ["1.32", "1.38", "1.42", "1.47", "nightly"]
    continue-on-error: ${{ matrix.flower == 'nightly' }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.12" }
      # All tests but those that start processes, without the compiled kernels.
      - run: make test-flower VERSION=${{ matrix.flower }}
        env: { ROBUSTCOMP_KERNELS: numpy }
  # Installs as a user does, and tests the wire bytes, the files and the command line.
  platforms:
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [windows-latest, macos-latest, ubuntu-24.04-arm]
        include:
          - { os: ubuntu-latest, torch: "torch==2.4.0" }  # the lowest declared, which .ci/run leaves out
    defaults: { run: { shell: bash } }
    env: { FLWR_TELEMETRY_ENABLED: "0" }
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.12" }
      - run: python -m pip install '.[demo,test]' ${{ matrix.torch }}
      - run: robustcomp doctor && robustcomp new my-app && robustcomp demo
        working-directory: ${{ runner.temp }}
      - run: >-
          python -m pytest -m "not processes and not deployment"
          tests/compressors tests/filters/rules tests/wire/test_wire.py tests/platforms tests/cli/test_cli_install.py
          tests/checkpoints/test_checkpointed.py
