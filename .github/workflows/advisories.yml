# Checks the dependencies against the advisories of RustSec. `.cargo/audit.toml` lists those that do not concern us.
name: advisories
on:
  # An advisory can appear while nothing changes here.
  schedule:
    - cron: "47 3 * * 1"
  push:
    branches: ["**"]
    paths: [Cargo.lock, .cargo/audit.toml, .github/workflows/advisories.yml]
  pull_request:
    paths: [Cargo.lock, .cargo/audit.toml, .github/workflows/advisories.yml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal --no-self-update && rustup default stable
      - run: cargo install --locked cargo-audit
      - run: cargo audit
