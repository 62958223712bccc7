name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "7 2 * * *"
  workflow_call:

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
          key: ${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', 'x') }}
      - name: The gate, and the checks with other programs
        run: .ci/run
        env:
          # The longest tests run every night and before a release.
          NEXTEST_PROFILE: ${{ (github.event_name == 'schedule' || github.ref_type == 'tag') && 'default' || 'ci' }}
