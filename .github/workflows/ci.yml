name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      # The tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: ~/.cache/tidemark
          key: ${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'x', 'tests/tools/install.sh') }}
      - name: The checks of every commit, and one group of the longer checks
        run: |
          git config --global --add safe.directory "$PWD"
          .ci/run
