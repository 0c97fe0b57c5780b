services:
  page:
    image: caddy
    secrets: [missing, {source: a, mode: 440}, {source: b, mode: "rw"}]
    x-shoal: {secret_env: {A: undeclared, B: null}}
secrets:
  a: {file: none.txt}
  b: {environment: NOT_SET}
  c: {}
  d: {file: a, environment: b}
  e: {content: hidden}
  f: {driver: vault}
  g: {file: .}
