# An exporter on each node, and one Prometheus on a manager that scrapes them all.
services:
  node-exporter:
    image: shoal/web:1
    entrypoint: [/bin/web]
    command:
      - '--path.rootfs=/host'
      - '--collector.filesystem.mount-points-exclude=^/(sys|proc|dev|host|etc)($$|/)'
    environment:
      PORT: 9100
    volumes:
      - /proc:/host/proc:ro
      - /sys:/host/sys:ro
      - /etc/hostname:/host/etc/hostname:ro
    deploy:
      mode: global
  prometheus:
    image: shoal/idle:1
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - prometheus_data:/prometheus
    deploy:
      placement:
        constraints: [node.role == manager]
volumes:
  prometheus_data:
