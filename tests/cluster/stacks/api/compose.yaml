# A replicated API with DNS round robin instead of a virtual IP: its name resolves to the address of every task.
services:
  api:
    image: shoal/web:1
    deploy:
      replicas: 4
      endpoint_mode: dnsrr
  client:
    image: shoal/idle:1
