# Scrapes two regions of three nodes. See docs/operations/monitoring.md#prometheus-and-grafana.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The alert rules and the dashboard need this job name, and the label `region` on every target.
  - job_name: tidemark
    scheme: https
    tls_config:
      # Each target's host must be a `--host` of its node's certificate.
      ca_file: /etc/prometheus/tidemark/ca.crt
    authorization:
      credentials_file: /etc/prometheus/tidemark/token
    static_configs:
      - labels: {region: east}
        targets: [east-1.example.com:7312, east-2.example.com:7312, east-3.example.com:7312]
      - labels: {region: west}
        targets: [west-1.example.com:7312, west-2.example.com:7312, west-3.example.com:7312]
