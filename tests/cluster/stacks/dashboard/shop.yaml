# The stack of the dashboard's tests and of its picture in the guide.
x-deploy: &deploy
  update_config: {parallelism: 0, monitor: 0s}
  rollback_config: {parallelism: 0, monitor: 0s}
  resources: {reservations: {cpus: "0.2", memory: 256M}}
services:
  web:
    image: shoal/web:1
    healthcheck: {disable: true}
    deploy: {<<: *deploy, replicas: "${WEB_REPLICAS:-2}"}
    x-shoal:
      routes: [{host: shop.example.com, port: 8000, https: false}]
  worker:
    image: shoal/idle:1
    environment: {QUEUE: "${QUEUE:-orders}"}
    deploy: {<<: *deploy, replicas: "${WORKER_REPLICAS:-1}"}
  db:
    image: shoal/idle:1
    volumes: ["data:/data"]
    deploy: {<<: *deploy, placement: {constraints: [node.hostname==h1]}}
  report:
    image: shoal/idle:1
    command: echo report sent
    deploy: {mode: replicated-job}
    x-shoal: {schedule: "30 2 1 * *"}
volumes:
  data:
