global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: shoal
    file_sd_configs:
      - files: [targets.yml]
  - job_name: node
    dns_sd_configs:
      - {names: [tasks.node-exporter], type: A, port: 9100, refresh_interval: 10s}
