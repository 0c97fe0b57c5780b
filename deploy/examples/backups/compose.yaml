# PostgreSQL with a nightly backup and a weekly job. First add a target named offsite, as deploy/guide/operate/backup.md shows.
#
#   openssl rand -hex 16 | shoal secret create shop_db_password -
#   shoal stack deploy -c compose.yaml shop
#   shoal backup run shop_db_data
#   shoal job run shop_vacuum
services:
  db:
    image: postgres:17-alpine
    environment: {POSTGRES_PASSWORD_FILE: /run/secrets/password}
    secrets: [password]
    volumes: ["db_data:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1 -U postgres, interval: 5s, start_period: 1m}

  vacuum:
    image: postgres:17-alpine
    command: [sh, -c, "PGPASSWORD=$$(cat /run/secrets/password) vacuumdb -h db -U postgres --all --analyze"]
    secrets: [password]
    deploy:
      mode: replicated-job
      restart_policy: {condition: on-failure, max_attempts: 2}
    x-shoal:
      schedule: {cron: "0 4 * * 0", time_zone: Europe/Berlin, timeout: 1h}

volumes:
  db_data:
    x-shoal:
      # The database stops for the copy. With `command: pg_dumpall -U postgres` in place of `stop`, it keeps running.
      backup: {schedule: "30 2 * * *", time_zone: Europe/Berlin, to: offsite, keep: 30, stop: true}

secrets:
  password: {external: true, name: shop_db_password}
