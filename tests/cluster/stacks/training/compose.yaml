# A training service that reserves a GPU, in the syntax of `docker compose` and Swarm tutorials.
services:
  train:
    image: shoal/idle:1
    deploy:
      resources:
        reservations:
          devices:
            - driver: nvidia
              count: 1
              capabilities: [gpu]
