# Traefik for the stack in notes.yaml, on a Docker Swarm.
version: "3.9"
services:
  traefik:
    image: traefik3
    command: --providers.swarm.exposedbydefault=false --providers.swarm.refreshseconds=1s --global.checknewversion=false
    ports: [{target: 80, published: 80, mode: host}]
    networks: [proxy]
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.labels.edge == true]}
networks:
  proxy: {external: true}
