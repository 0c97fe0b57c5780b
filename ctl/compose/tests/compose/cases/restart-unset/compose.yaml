services:
  seed: {image: busybox}
  unchecked: {image: busybox, healthcheck: {disable: true}}
  always: {image: busybox, restart: always}
  swarm: {image: busybox, deploy: {replicas: 1}}
  published: {image: busybox, ports: ["80:80"]}
  routed: {image: busybox, x-shoal: {routes: ["a.test:80"]}}
  checked: {image: busybox, healthcheck: {test: "true"}}
