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
        run: |
          cargo test --locked
          .ci/run ignored
          cargo test --locked --profile sim --test slow -- --test-threads 3 --skip time_limits::
