services:
  proxy:
    image: notes/nginx:1
    ports: ["80:80"]
    networks: [front]
    configs: [{source: nginx, target: /etc/nginx/nginx.conf}]
    depends_on: {app: {condition: service_healthy}}
    deploy: {mode: global}
  app:
    image: notes/app:${VERSION}
    networks: [front, back]
    secrets: [db_password]
    depends_on: {db: {condition: service_healthy}}
    healthcheck: {test: "wget -q -O /dev/null http://127.0.0.1:8000/version", interval: 4s, timeout: 20s, start_period: 120s}
    deploy:
      replicas: 3
      update_config: {order: start-first, monitor: 1s}
  db:
    image: notes/postgres:1
    networks: [back]
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/db_password}
    secrets: [db_password]
    configs: [{source: schema, target: /docker-entrypoint-initdb.d/schema.sql}]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: "pg_isready -h 127.0.0.1", interval: 4s, timeout: 20s, start_period: 120s}
    deploy: {placement: {constraints: [node.hostname == h1]}}
networks: {front: {}, back: {}}
volumes: {data: {}}
secrets:
  db_password: {file: ./db_password.txt}
configs:
  nginx: {file: ./nginx.conf}
  schema: {file: ./schema.sql}
