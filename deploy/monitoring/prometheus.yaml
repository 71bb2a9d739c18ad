# An example for prometheus.yml: adapt the targets. Each node is one, as each reports what only it knows.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

# Alertmanager may hand alerts to a room (docs/guides/webhooks.md). While UnibusNoLeader or UnibusDiskFull fires, the bus
# carries none: send those two another way as well.
alerting:
  alertmanagers:
    - static_configs: [{ targets: ["127.0.0.1:9093"] }]

scrape_configs:
  - job_name: unibus
    # Metrics are served on loopback, where Prometheus or an agent of it runs on each host. For other hosts see
    # an admin.* setting (docs/reference/configuration.md), and then:
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/client-ca.crt }
    # authorization: { credentials_file: /etc/prometheus/unibus.token }
    static_configs:
      - { targets: ["127.0.0.1:7402"], labels: { node: n1 } }
