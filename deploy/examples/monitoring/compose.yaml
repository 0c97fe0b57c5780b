# Prometheus with alert rules for Shoal, and node-exporter on every node. See guide/operate/monitoring.md.
services:
  prometheus:
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - data:/prometheus
    configs:
      - {source: targets, target: /etc/prometheus/targets.yml}
    # Prometheus has no login. Open this port only to your own addresses in each host's firewall.
    ports: ["9090:9090"]
    deploy:
      placement:
        constraints: [node.role == manager]
  node-exporter:
    image: prom/node-exporter:v1.9.1
    command: [--path.rootfs=/host]
    volumes: ["/:/host:ro"]
    deploy:
      mode: global
configs:
  targets:
    content: |
      - labels: {job: shoal-manager}
        targets: [${MANAGERS:?list each manager as ADDRESS:9601, with commas between}]
      - labels: {job: shoal-agent}
        targets: [${AGENTS:-}]
volumes:
  data:
