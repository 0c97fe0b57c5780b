# Two services that switch together. See guide/run/releases.md.
#
#   shoal stack deploy -c blue-green.yaml shop
#   IMAGE=nginx:1.28-alpine shoal stack deploy -c blue-green.yaml shop
#   curl http://NODE:8081/
#   shoal stack promote shop
services:
  web:
    image: ${IMAGE:-nginx:1.27-alpine}
    ports: ["8080:${PORT:-80}"]
    depends_on: [api]
    deploy:
      replicas: 2
      update_config:
        x-shoal:
          strategy: blue-green
          preview_ports: ["8081:${PORT:-80}"]
          check:
            # Like the new tasks of `web`, the check reaches the new tasks of `api`.
            command: wget -q -O - http://api:${PORT:-80}/

  api:
    image: ${IMAGE:-nginx:1.27-alpine}
    deploy:
      update_config:
        x-shoal:
          strategy: blue-green
