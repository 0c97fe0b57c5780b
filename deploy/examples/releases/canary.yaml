# A canary with a smoke test. See guide/run/releases.md.
#
#   shoal stack deploy -c canary.yaml shop
#   IMAGE=nginx:1.28-alpine shoal stack deploy -c canary.yaml shop
#   shoal stack promote shop
services:
  web:
    image: ${IMAGE:-nginx:1.27-alpine}
    ports: ["8080:${PORT:-80}"]
    deploy:
      replicas: 2
      update_config:
        x-shoal:
          strategy: canary
          steps:
            - {weight: 5, pause: "${PAUSE:-2m}"}
            - {weight: 50, pause: manual}
          preview_ports: ["8081:${PORT:-80}"]
          check:
            # `$$` leaves the variable to the shell in the container.
            command: wget -q -O - http://$$SHOAL_PREVIEW_HOST:${PORT:-80}${CHECK_PATH:-/}
