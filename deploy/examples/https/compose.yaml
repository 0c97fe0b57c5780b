# Two services behind one hostname, over HTTPS. deploy/guide/run/https.md explains the settings.
#
#   shoal ingress acme enable --directory letsencrypt --accept-terms
#   htpasswd -nB ann | shoal secret create shop_admins -
#   DOMAIN=shop.example.com shoal stack deploy -c compose.yaml shop
services:
  web:
    image: ${IMAGE:-nginx:1.29-alpine}
    healthcheck: {test: wget -qO /dev/null 127.0.0.1, interval: 2s}
    deploy: {replicas: 3}
    x-shoal:
      routes: ["${DOMAIN:?set it to a name that points to the nodes}:80"]
      # A new version gets a tenth of the requests for a minute, and is undone if more than 5% of them fail.
      update_config: {strategy: canary, steps: [{weight: 10, pause: 1m}]}
      error_rate: 5%

  # Responds with the request's headers, including X-Forwarded-For.
  whoami:
    image: traefik/whoami:v1.10
    x-shoal:
      routes:
        - {host: "${DOMAIN}", path: /whoami, port: 80, basic_auth: admins}

secrets:
  admins: {external: true, name: shop_admins}
