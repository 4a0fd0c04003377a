# An example Prometheus configuration. The targets are the nodes' admin addresses (listen.admin).
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: meridian
    static_configs: # The instance label is optional. It makes alerts and dashboards show names instead of addresses.
      - {targets: ["10.0.1.1:5100"], labels: {instance: eu-1}}
      - {targets: ["10.1.1.1:5100"], labels: {instance: us-1}}
      - {targets: ["10.2.1.1:5100"], labels: {instance: ap-1}}
