# The first stack: a web service that responds with a greeting and the name of its container.
# Its image is built on this machine by deploy/quickstart, so nothing is pulled.
services:
  web:
    image: shoal/hello:1
    environment:
      GREETING: hello from Shoal
    ports:
      - "8000:8000"
    healthcheck:
      test: ["CMD", "/bin/healthy"]
      interval: 2s
      timeout: 2s
      retries: 3
    deploy:
      replicas: 2
      resources:
        limits:
          memory: 64M
      restart_policy:
        condition: on-failure
        delay: 1s
