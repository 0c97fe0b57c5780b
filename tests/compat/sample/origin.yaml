# The application that ./migrate runs as a Swarm stack and as a Compose project.
version: "3.9"
services:
  db:
    image: shoal/idle:1
    environment: {MODE: sample}
    labels: {tier: back}
    volumes: ["data:/data"]
    networks: {back: {aliases: [database]}}
    secrets: [key]
    healthcheck: {test: "true", interval: 5s}
    restart: always
    deploy:
      endpoint_mode: dnsrr
      resources: {limits: {memory: 64M}}
networks: {back: {}}
volumes: {data: {}}
secrets:
  key: {file: ./passphrase}
