# A canary and a blue-green service behind Traefik. See guide/run/releases.md.
#
#   shoal stack deploy -c traefik.yaml edge
#   curl -H 'Host: canary.example.com' http://NODE/
services:
  traefik:
    image: ${TRAEFIK_IMAGE:-traefik:v3.7}
    command:
      - --entrypoints.web.address=:80
      - --providers.swarm.exposedbydefault=false
      - --providers.swarm.refreshseconds=2s
      # Weights count connections, so Traefik must open one for each request.
      - --serverstransport.maxidleconnsperhost=-1
      - --global.checknewversion=false
      - --global.sendanonymoususage=false
    ports: ["80:80"]
    x-shoal:
      docker_api: read-only

  canary:
    image: ${IMAGE:-nginx:1.27-alpine}
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.canary.rule: Host(`canary.example.com`)
        traefik.http.services.canary.loadbalancer.server.port: ${PORT:-80}
        # Traefik dials the virtual IP, where the weights apply, instead of the tasks' addresses.
        traefik.swarm.lbswarm: "true"
      update_config:
        x-shoal:
          strategy: canary
          steps: [{weight: 10, pause: manual}]

  bluegreen:
    image: ${IMAGE:-nginx:1.27-alpine}
    deploy:
      replicas: 2
      labels:
        traefik.enable: "true"
        traefik.http.routers.bluegreen.rule: Host(`bluegreen.example.com`)
        traefik.http.services.bluegreen.loadbalancer.server.port: ${PORT:-80}
      update_config:
        x-shoal:
          strategy: blue-green
      x-shoal:
        # Without lbswarm, Traefik follows a rollback only at its next poll. The tasks must outlast that.
        drain: 6s
