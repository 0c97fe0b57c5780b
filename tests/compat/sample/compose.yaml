services:
  web:
    image: shoal/web:1
    ports: ["8080:8000", {target: 8000, published: 8081, mode: host}]
    networks: {front: {aliases: [www]}}
    environment: {RELEASE: "${RELEASE}"}
    labels: {tier: front}
    secrets: [password]
    configs: [{source: settings, target: /etc/settings}]
    healthcheck: {test: "true", interval: 1s}
    deploy:
      labels: {team: shop}
      resources: {limits: {memory: 64M, cpus: "0.5"}, reservations: {memory: 16M}}
      placement: {constraints: [node.labels.zone == a]}
      update_config: {monitor: 1s}
  store:
    image: shoal/idle:1
    volumes: ["data:/data"]
    deploy: {update_config: {monitor: 1s}}
  setup:
    image: shoal/idle:1
    entrypoint: ["true"]
    deploy: {mode: replicated-job}
networks: {front: {}}
volumes: {data: {}}
secrets:
  password: {environment: PASSWORD}
configs:
  settings: {content: "colour = blue"}
