# Builds and tests on the three systems that people use. `.ci/run` has everything else, and runs on Linux as root.
name: test
on:
  push:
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
      - uses: actions/checkout@v4
      - run: rustup toolchain install stable --profile minimal --component clippy && rustup default stable
      - run: cargo build --locked --all-targets
      - run: cargo test --locked
      - run: cargo test --locked --test slow
      # Code that only other systems use would be reported as unused elsewhere.
      - if: runner.os == 'Linux'
        run: cargo clippy --locked --all-targets -- -D warnings
      # The first commands of the README.
      - run: cargo run --locked -- demo
