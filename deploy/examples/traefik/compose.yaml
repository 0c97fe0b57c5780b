# Traefik in front of a stable and a canary service, on any node and without access to the Docker Engine.
#
#   shoal stack deploy -c compose.yaml edge
#   curl -H 'Host: web.example.com' http://NODE/
services:
  traefik:
    image: ${TRAEFIK_IMAGE:-traefik:v3.7}
    command:
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.refreshseconds=2s
      - --providers.file.filename=/etc/traefik/weights.yaml
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
    ports: ["80:80"]
    configs: [{source: weights, target: /etc/traefik/weights.yaml}]
    x-shoal:
      docker_api: read-only

  stable:
    image: ${STABLE_IMAGE:-traefik/whoami}
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.stable.rule: Host(`stable.example.com`)
        traefik.http.services.stable.loadbalancer.server.port: ${PORT:-80}
      x-shoal:
        # Longer than Traefik's refresh interval plus its throttle of 2 s, so it drops a task before the task stops.
        drain: 6s

  canary:
    image: ${CANARY_IMAGE:-traefik/whoami}
    deploy:
      labels:
        traefik.enable: "true"
        traefik.http.routers.canary.rule: Host(`canary.example.com`)
        traefik.http.services.canary.loadbalancer.server.port: ${PORT:-80}
      x-shoal:
        drain: 6s

configs:
  weights:
    content: |
      http:
        routers:
          web: {rule: "Host(`web.example.com`)", service: web}
        services:
          web:
            weighted:
              services:
                - {name: stable@swarm, weight: 9}
                - {name: canary@swarm, weight: 1}
