services:
  db:
    image: postgres
    x-shoal: {priority: 5000}
    deploy: {placement: {constraints: [node.hostname == h1]}}
  logs:
    image: logs
    deploy: {mode: global}
    x-shoal: {priority: high}
  standby:
    image: postgres
    deploy: {placement: {constraints: [node.hostname == h1]}}
    x-shoal:
      placement:
        apart_from:
          - dv
          - standby
          - logs
          - db
          - {across: node.labels.zone}
  web:
    image: web
    x-shoal:
      placement:
        apart_from:
          - db
          - {service: db, required: false}
          - {service: standby, across: zone}
