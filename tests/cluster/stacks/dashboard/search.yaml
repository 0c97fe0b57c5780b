# A stack with a problem: no node has the label that `index` needs.
services:
  api:
    image: shoal/idle:1
  index:
    image: shoal/idle:1
    deploy: {placement: {constraints: [node.labels.disk==ssd]}}
