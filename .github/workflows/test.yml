# Builds the program and runs the demo on three systems, and the tests on Linux, for which they are written.
# `.ci/run --all` has everything else, and runs on Linux as root.
name: test
on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      # Each new version of clippy has new warnings, so this is the version that `.ci/run` passes with.
      - run: rustup toolchain install 1.100.1 --profile minimal --component clippy,rustfmt --no-self-update && rustup default 1.100.1
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - if: runner.os == 'Linux'
        run: .ci/run format clippy site
      # The first command of the README.
      - run: cargo run --locked -- demo
      - if: runner.os == 'Linux'
        run: cargo test --locked

  # Each row gets a machine of its own, because the optimised build takes long.
  suites:
    name: ${{ matrix.steps }}
    strategy:
      fail-fast: false
      matrix:
        steps:
          - ignored slow
          - simulations models
          - python python-guests
          - disks long-units orphans
    runs-on: ubuntu-latest
    # The steps install Debian's packages as root, the Python tests use its Python 3.11, and sandboxes need namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --init --privileged
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: .ci/run ${{ matrix.steps }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failed ${{ matrix.steps }}
          path: target/ci/failed
