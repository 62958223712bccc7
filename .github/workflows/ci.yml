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
      image: rust:1.100.1-bookworm
      # The tests create network namespaces and mount file systems.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: ~/.cache/tidemark
          key: ${{ hashFiles('Cargo.lock', 'rust-toolchain.toml', '.python-version', 'x', 'tests/tools/install.sh') }}
      # The image has older languages or none. With micromamba, ./x installs Python, Java, Node.js and GCC itself.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/checkers/porcupine/go.mod
          cache: false
      - name: The checks of every commit, and one group of the longer checks
        run: |
          git config --global --add safe.directory "$PWD"
          .ci/run
