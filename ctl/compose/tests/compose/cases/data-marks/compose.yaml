services:
  db:
    image: db
    volumes: ['/mnt/nfs/db:/db', '/srv/logs:/logs']
    x-shoal:
      lease: 1m
      data: {/logs: per-node, /db: shared, /cache: scratch}
