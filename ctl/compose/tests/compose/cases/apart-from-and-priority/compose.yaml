services:
  db:
    image: postgres
    x-shoal: {priority: 100}
  standby:
    image: postgres
    x-shoal:
      placement:
        rebalance: false
        apart_from:
          - db
          - {service: db, across: node.labels.zone, required: false}
  report:
    image: report
    x-shoal: {priority: -5}
    deploy:
      placement:
        x-shoal:
          rebalance: true
          apart_from: [{service: standby, across: node.labels.rack, required: true}]
