name: test

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        command: [cargo test --workspace, deploy/test format scripts lints docs book]
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-node@v7
        with:
          node-version-file: tests/browser/package.json
      - run: rustup update stable
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ strategy.job-index }}
      - run: ${{ matrix.command }}

  hosts:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade test builds the releases from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-node@v7
        with:
          node-version-file: tests/browser/package.json
      - run: rustup update stable
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      - name: Run the tests on real hosts; run everything with --full unless a change started the run
        env:
          CARGO_TARGET_DIR: ${{ github.workspace }}/target
          STAGES: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--full' || 'simulation guarantees engine network cluster' }}
        run: sudo --preserve-env env "PATH=$PATH" .ci/run $STAGES
      - name: Let the cache read what root has built
        if: always()
        run: sudo chown -R "$USER" target ~/.cargo
