# Routes, a scheduled job, and a backup by each method. The schedules are rare, so that only commands start runs.
services:
  web:
    image: shoal/web:1
    healthcheck: {disable: true}
    volumes: ["stopped:/data/stopped", "live:/data/live", "dumped:/data/dumped"]
    deploy: {update_config: {monitor: 0s}}
    x-shoal:
      routes:
        - www.acme.test:8000
        - www.own.test:8000
        - {host: www.own.test, path: /admin, port: 8000, basic_auth: admins, allow: [192.0.2.0/24]}
        - {host: plain.test, port: 8000, https: false}
  report:
    image: shoal/idle:1
    entrypoint: ["true"]
    deploy: {mode: replicated-job}
    x-shoal:
      schedule: {cron: "30 2 1 7 *", time_zone: Europe/Berlin, overlap: replace, timeout: 1h, deadline: 10m}
volumes:
  stopped:
    x-shoal:
      backup: {to: offsite, schedule: "30 3 1 7 *", time_zone: Europe/Berlin, keep: 30, timeout: 10m, stop: true}
  live:
    x-shoal:
      backup: {to: offsite, live: true}
  dumped:
    x-shoal:
      backup: {to: offsite, command: cat /data/dumped/rows}
secrets:
  admins: {environment: ADMINS}
