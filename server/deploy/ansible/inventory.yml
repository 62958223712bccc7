# Two regions of three nodes, as in docs/operations/production.md. Copy this file, and replace the names.
# docs/operations/deploy.md lists all variables.
all:
  vars:
    # Any user who may use sudo.
    ansible_user: admin
    tidemark_cluster: prod
    # Each region is a group below, and has an ID that must never be reused.
    tidemark_regions: {east: 1, west: 2}
    # The flags of `tidemark table create`. The tables are replicated between all regions.
    tidemark_tables:
      telemetry: --family m:type=float64,ttl=30d,default=true --family meta:type=string
    # The grants of each application. Its token is written to credentials/tokens/NAME.token.
    tidemark_tokens:
      ingest: [read:telemetry, write:telemetry]

east:
  hosts:
    east-1.example.com: {tidemark_zone: a}
    east-2.example.com: {tidemark_zone: b}
    east-3.example.com: {tidemark_zone: c}

west:
  hosts:
    west-1.example.com: {tidemark_zone: a}
    west-2.example.com: {tidemark_zone: b}
    west-3.example.com: {tidemark_zone: c}
