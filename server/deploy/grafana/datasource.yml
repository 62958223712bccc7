# For Grafana's provisioning/datasources directory. It takes the three variables from Grafana's environment.
# Next to `tidemarkd --dev`, set the address to 127.0.0.1:7432 and sslmode to disable.
apiVersion: 1
datasources:
  - name: Tidemark
    uid: tidemark-sql
    type: grafana-postgresql-datasource
    url: $TIDEMARK_SQL_ADDRESS
    user: grafana
    secureJsonData:
      # From: tidemark token create grafana --grant read:telemetry
      password: $TIDEMARK_SQL_TOKEN
    jsonData:
      database: tidemark
      sslmode: verify-full
      tlsConfigurationMethod: file-path
      sslRootCertFile: $TIDEMARK_SQL_CA
      postgresVersion: 1500
      timescaledb: false
      # Each connection is a process of the gateway.
      maxOpenConns: 8
      maxIdleConns: 8
      # The nodes compute buckets of whole seconds.
      timeInterval: 10s
