# The application as a Docker Swarm runs it before a migration. Virtual IPs need IPVS, which not every kernel has.
version: "3.9"
services:
  nginx:
    image: notes/nginx:1
    networks: [proxy, front]
    configs: [{source: nginx, target: /etc/nginx/nginx.conf}]
    deploy:
      endpoint_mode: dnsrr
      labels:
        traefik.enable: "true"
        traefik.swarm.network: proxy
        traefik.http.routers.notes.rule: PathPrefix(`/`)
        traefik.http.services.notes.loadbalancer.server.port: 80
  app:
    image: notes/app:1
    networks: [front, back]
    secrets: [db_password]
    healthcheck: {test: "wget -q -O /dev/null http://127.0.0.1:8000/version", interval: 2s, timeout: 20s, start_period: 120s}
    deploy: {replicas: 2, endpoint_mode: dnsrr}
  db:
    image: notes/postgres:1
    networks: [back]
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    configs: [{source: schema, target: /docker-entrypoint-initdb.d/schema.sql}]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 2s, timeout: 20s, start_period: 120s}
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.labels.disk == ssd]}
networks: {proxy: {external: true}, front: {}, back: {}}
volumes: {data: {}}
secrets:
  db_password: {file: ./db_password.txt}
configs:
  nginx: {file: ./nginx-dnsrr.conf}
  schema: {file: ./schema.sql}
