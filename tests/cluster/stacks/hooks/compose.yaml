# A cache with lifecycle hooks: `post_start` warms it before it gets traffic, and `pre_stop` logs its shutdown.
services:
  cache:
    image: shoal/web:1
    stop_grace_period: 5s
    post_start:
      - command: sh -c 'sleep 1; echo "$$WHAT is warm" > /tmp/warm'
        environment:
          WHAT: the cache
      - command: [sh, -c, 'cat warm > /proc/1/fd/1; exit $$(cat code 2> /dev/null || echo 0)']
        working_dir: /tmp
    pre_stop:
      - command: sh -c 'echo the cache is stopping > /proc/1/fd/1'
        user: root
    configs:
      - source: code
        target: /tmp/code
configs:
  code:
    content: "${CODE:-0}"
