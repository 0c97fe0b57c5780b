services:
  page:
    image: caddy
    secrets:
      - db_password
      - source: key
        target: certs/key.pem
        uid: 101
        gid: "101"
        mode: 0400
      - token
      - legacy
    environment: {PASSWORD: overridden}
    x-shoal: {secret_env: {PASSWORD: db_password, OLD: legacy}}
secrets:
  db_password: {file: ./password.txt}
  key: {file: ./key.pem, labels: {turn: "1"}}
  token: {environment: TOKEN}
  legacy: {external: {name: old_secret}}
