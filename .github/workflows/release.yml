# Makes a release from a tag such as v1.2.3: an archive and a wheel for each system, and Debian packages for Linux.
name: release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  pack:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {system: ubuntu-24.04, container: "rust:1-bookworm", tuned: true}
          - {system: ubuntu-24.04-arm, container: "rust:1-bookworm"}
          - {system: macos-latest}
          - {system: windows-latest}
    runs-on: ${{ matrix.system }}
    container: ${{ matrix.container }}
    timeout-minutes: 120
    env:
      # Without this, the programs need a runtime of Visual C++ that Windows does not come with.
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -C target-feature=+crt-static
      MAINTAINER: ${{ vars.MAINTAINER }}
    steps:
      - uses: actions/checkout@v7
      # In a container, the checkout belongs to another user.
      - if: runner.os == 'Linux'
        run: git config --global --add safe.directory "$PWD"
      # It fetches the old C library that the programs are linked with.
      - if: runner.os == 'Linux'
        uses: mamba-org/setup-micromamba@v3
      - if: runner.os != 'Linux'
        run: rustup toolchain install stable --profile minimal --no-self-update && rustup default stable
      # The manual's site and the wheel are built in virtual environments.
      - if: runner.os == 'Linux'
        run: apt-get update -qq && apt-get install -y -qq --no-install-recommends python3-venv
      - name: Check that the tag is the version
        run: |
          version=$(cargo pkgid --locked -p mutirao | sed 's/.*[#@]//')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version."
            exit 1
          fi
      - if: matrix.tuned
        run: |
          rustup component add llvm-tools
          packaging/tune.sh
          packaging/pack.sh target/x86_64-unknown-linux-gnu/dist
      - if: ${{ !matrix.tuned }}
        run: |
          build=(cargo build --locked --profile dist -p mutirao --bins)
          if [ "$RUNNER_OS" = Linux ]; then packaging/portable.sh "${build[@]}"; else "${build[@]}"; fi
          packaging/pack.sh
      - name: Run the demo from the unpacked archive
        run: |
          packages=$PWD/target/packages
          cd "$(mktemp -d)"
          if [ "$RUNNER_OS" = Windows ]; then unzip -q "$packages"/*.zip; else tar -xzf "$packages"/*.tar.gz; fi
          cd mutirao-*
          if [ "$RUNNER_OS" = Linux ]; then "$GITHUB_WORKSPACE/packaging/portable.sh" --check mutirao node; fi
          test -s manual/search/search_index.js
          ./node demo
      - name: Run the demo from the installed package
        if: runner.os == 'Linux'
        run: dpkg -i target/packages/*.deb && cd / && mutirao demo
      - name: Make the wheel, and run a function with it
        run: |
          packages=$PWD/target/packages
          work=$(mktemp -d)
          if [ "$RUNNER_OS" = Windows ]; then
            python -m venv "$work/venv"
            PATH=$work/venv/Scripts:$PATH
            unzip -q "$packages"/*.zip -d "$work"
          else
            python3 -m venv "$work/venv"
            PATH=$work/venv/bin:$PATH
            tar -xzf "$packages"/*.tar.gz -C "$work"
          fi
          pip install --quiet maturin==1.17.1
          cp "$work"/mutirao-*/THIRD-PARTY.txt python/mutirao
          if [ "$RUNNER_OS" = Windows ]; then
            maturin build --profile dist --out "$packages"
          else
            packaging/wheel.sh "$work"/mutirao-*/mutirao "$packages"
          fi
          cd "$packages"
          wheel=$(echo mutirao-*.whl)
          if [ "$RUNNER_OS" = macOS ]; then shasum -a 256 "$wheel"; else sha256sum "$wheel"; fi >"$wheel.sha256"
          pip install --quiet "$wheel"
          cd "$work"
          python -c 'import mutirao; assert mutirao.Executor().submit(lambda: 6 * 7).result(120) == 42'
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.system }}
          path: target/packages
          if-no-files-found: error

  release:
    needs: pack
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          merge-multiple: true
      - run: cat ./*.sha256 >SHA256SUMS && rm ./*.sha256 && sha256sum -c SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
