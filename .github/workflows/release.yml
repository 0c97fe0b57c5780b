name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  packages:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup update stable && rustup target add aarch64-unknown-linux-gnu
      - run: sudo apt-get update && sudo apt-get install -y python3-venv rpm
      - run: deploy/package --cross aarch64
        env:
          SHOAL_MAINTAINER: ${{ vars.SHOAL_MAINTAINER }}
      - run: gh release create --draft --verify-tag "$GITHUB_REF_NAME" target/package/release/*
        env:
          GH_TOKEN: ${{ github.token }}

  macos:
    needs: packages
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-26, macos-26-intel]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup update stable
      - run: deploy/package
      - name: Run the packed CLI
        run: |
          tar -xzf target/package/release/*.tar.gz -C "$RUNNER_TEMP" --strip-components=1
          "$RUNNER_TEMP/bin/shoal" --version
          "$RUNNER_TEMP/bin/shoal" stack config -c deploy/examples/hello/compose.yaml
      - run: gh release upload --clobber "$GITHUB_REF_NAME" target/package/release/*
        env:
          GH_TOKEN: ${{ github.token }}
