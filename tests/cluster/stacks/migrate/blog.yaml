# A project for `docker compose`, with a named and an anonymous volume, a data directory and a fixed subnet.
services:
  web:
    image: shoal/web:1
    ports: ["8000:8000"]
    environment: {PASSWORD: "${PASSWORD}"}
    restart: always
    depends_on: [db]
    volumes: ["uploads:/uploads", /sessions]
  db:
    image: shoal/idle:1
    restart: always
    volumes: ["./data:/var/lib/mysql"]
networks:
  default: {ipam: {config: [{subnet: 172.29.0.0/24}]}}
volumes:
  uploads:
