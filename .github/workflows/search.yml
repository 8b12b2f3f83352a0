# Looks for faults that the same seeds in every run cannot find, and runs the tests that are too long for `.ci/run --all`.
name: search
on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # Its output ends with a command that replays each failure.
          - name: fresh seeds
            command: .ci/fresh_seeds.py 20
          - name: large searches of models
            command: .ci/run large-searches
          - name: a thousand kills
            command: .ci/run thousand-kills
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal --no-self-update && rustup default stable
      - run: ${{ matrix.command }}
