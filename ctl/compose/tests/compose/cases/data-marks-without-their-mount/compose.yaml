services:
  named: {image: a, volumes: ['data:/data'], x-shoal: {data: {/data: scratch}}}
  source: {image: a, volumes: ['/srv/logs:/logs'], x-shoal: {data: {/srv/logs: per-node}}}
volumes:
  data:
