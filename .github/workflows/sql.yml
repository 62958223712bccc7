# Building DataFusion would exceed the time of the gate, so the SQL gateway is compared with PostgreSQL apart.
name: SQL

on:
  pull_request:
    paths: [client/gateways/sql/**, client/rust/**, client/gateways/serving/**]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  sql:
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
        run: ./x check sql
      - name: The gateway, PostgreSQL and the drivers
        run: ./x interop sql
        env:
          TIDEMARK_TEST_SEED: ${{ github.run_number }}
