# A stack for `docker stack deploy`, with most of the keys that Swarm has.
version: "3.9"
services:
  # Logs its start and its end in the volume, so that two writers would show. It takes a second to stop.
  db:
    image: shoal/idle:1
    entrypoint: [sh, -c]
    command:
      - >-
        ! grep wrong /run/secrets/key || exit 1;
        trap 'sleep 1; echo end >>/data/log; exit' TERM; echo start >>/data/log; sleep 9999 & wait
    secrets: [key]
    volumes: ["data:/data"]
    networks: [back]
    deploy: {endpoint_mode: dnsrr, placement: {constraints: [node.labels.disk != slow]}}
  shard:
    image: shoal/idle:1
    volumes: ["shard:/data"]
    deploy:
      replicas: 2
      endpoint_mode: dnsrr
      placement: {constraints: ["node.id != ${THIRD_NODE}"], max_replicas_per_node: 1}
  web:
    image: shoal/web:1
    environment: {PASSWORD: "pa$$word", A-B: "", A: "010"}
    labels: {tier: front}
    hostname: "web-{{.Task.Slot}}"
    working_dir: /
    init: false
    extra_hosts: ["z.test:10.99.0.98", "a.test:10.99.0.97"]
    dns_search: [shop.test]
    cap_drop: [NET_RAW, MKNOD]
    sysctls: {net.core.somaxconn: 256}
    ulimits: {nproc: 5000, nofile: {soft: 1000, hard: 2000}}
    stop_grace_period: 3s
    healthcheck: {interval: 2s, retries: 9}
    logging: {driver: json-file, options: {max-size: 1m}}
    ports: [{target: 8000, published: 8000, mode: host}]
    configs: [page, {source: page, target: /etc/page, uid: "7", mode: 0440}]
    volumes: [{type: tmpfs, target: /z, tmpfs: {size: 1048576}}, "/etc/hostname:/a:ro"]
    networks: {default: {aliases: [www, shop]}, back: {}}
    deploy:
      endpoint_mode: dnsrr
      labels: {owner: ann}
      placement: {constraints: [node.labels.zone == a], preferences: [{spread: node.labels.zone}]}
      resources: {limits: {cpus: "0.5", memory: 64M}, reservations: {memory: 8M}}
      update_config: {parallelism: 0, delay: 1s, monitor: 1s, failure_action: rollback, max_failure_ratio: 0.3}
      restart_policy: {condition: on-failure, delay: 1s, max_attempts: 9}
networks:
  back: {internal: true, attachable: true, ipam: {config: [{subnet: 10.0.77.0/24}]}}
volumes:
  data: {labels: {backup: daily}}
  shard: {name: "shard-{{.Task.Slot}}"}
secrets:
  key: {file: ./key}
configs:
  page: {file: ./shop.yaml}
