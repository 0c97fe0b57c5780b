# The base file of a shop. Overrides are in compose.dev.yaml and compose.prod.yaml, and credentials are in .env.
services:
  web:
    image: shoal/web:${VERSION:-2}
    depends_on: [db]
    environment:
      DATABASE_URL: postgres://${POSTGRES_USER}:${POSTGRES_PASSWORD}@db:5432/${POSTGRES_DB:-shop}
      LOG_LEVEL: info
    ports:
      - "8080:8000"
    restart: unless-stopped
  db:
    image: shoal/idle:1
    environment:
      - POSTGRES_USER=${POSTGRES_USER:?set the database owner}
      - POSTGRES_PASSWORD=${POSTGRES_PASSWORD:?set it in .env}
    volumes:
      - db_data:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD-SHELL", "test -d /var/lib/postgresql/data && test -n \"$$POSTGRES_PASSWORD\""]
      interval: 1s
  adminer:
    image: shoal/web:1
    profiles: [tools]
    depends_on: [db]
volumes:
  db_data:
