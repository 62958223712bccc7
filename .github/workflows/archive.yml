# Building Delta and running Spark would exceed the time of the gate, so the archive is tested apart.
name: Archive

on:
  pull_request:
    paths: [client/archive/**, client/rust/**, client/gateways/serving/**]
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  archive:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95.0-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Lints
        run: ./x check archive
      - name: The archive, DuckDB and Spark
        run: ./x interop archive
