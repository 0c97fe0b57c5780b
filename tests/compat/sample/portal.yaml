# Every option of a route, a secret in a variable, and a backup with a warning. ./run deploys it with two values of PORT.
services:
  web:
    image: registry.example/portal:1
    healthcheck: {disable: true}
    environment: {PORT: "${PORT}"}
    ports: ["8090:${PORT}"]
    volumes: ["notes:/data"]
    deploy: {update_config: {monitor: 0s}}
    x-shoal:
      priority: 5
      placement: {rebalance: false}
      secret_env: {TOKEN: token}
      routes:
        - host: portal.own.test
          path: /app
          port: ${PORT}
          sticky: true
          strip_prefix: true
          timeout: 20m
          request_headers: {X-Portal: sample}
          response_headers: {Cache-Control: no-store, Server: null}
        - {host: portal.own.test, port: "${PORT}", redirect_from: [old.own.test]}
volumes:
  notes:
    x-shoal:
      # The background process keeps the output open, which causes the warning.
      backup: {to: offsite, command: "cat /data/rows; sleep 4 &"}
secrets:
  token: {environment: PASSWORD}
