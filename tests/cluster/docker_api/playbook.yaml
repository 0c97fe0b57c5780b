# Declares one object of each kind. A second run must change nothing.
- hosts: localhost
  gather_facts: false
  tasks:
    - community.docker.docker_swarm_info: {nodes: true, services: true, tasks: true}
    - community.docker.docker_node: {hostname: h1, labels: {zone: a}}
    - community.docker.docker_network: {name: front, driver: overlay, labels: {tier: front}}
    - community.docker.docker_secret: {name: key, data: hunter2}
    - community.docker.docker_config: {name: motd, data: hello}
    - community.docker.docker_swarm_service:
        name: web
        image: shoal/web:1
        replicas: 2
        env: {A: "1"}
        labels: {team: shop}
        networks: [front]
        secrets: [{secret_name: key}]
        configs: [{config_name: motd, filename: /motd}]
        mounts: [{type: volume, source: data, target: /data}]
        publish: [{published_port: 8080, target_port: 8000}]
        limits: {cpus: 0.5, memory: 64M}
        placement: {constraints: [node.labels.zone == a]}
        healthcheck: {test: [CMD, "true"], interval: 1s}
        restart_config: {condition: on-failure, delay: 1s}
        update_config: {parallelism: 2, monitor: 1s, order: start-first}
        rollback_config: {parallelism: 2, order: stop-first}
