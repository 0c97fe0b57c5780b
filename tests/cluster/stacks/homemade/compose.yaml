# An image that is in no registry. The deploy builds it locally and sends it to the eligible nodes.
services:
  greeter:
    build:
      dockerfile_inline: |
        FROM shoal/web:1
        ENV GREETING=${GREETING:-hello}
    deploy:
      replicas: 3
