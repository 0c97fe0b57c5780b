name: advisories

on:
  schedule:
    - cron: "43 5 * * *"
  pull_request:
    paths: [Cargo.lock, .cargo/deny.toml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  deny:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup update stable
      - run: cargo install --locked cargo-deny
      - run: cargo deny check
