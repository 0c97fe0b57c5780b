# A hardened service: a non-root user, a read-only root file system, and passwords in secrets.
services:
  api:
    image: shoal/web:1
    user: "1000:1000"
    read_only: true
    tmpfs:
      - /tmp:size=8m
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE]
    security_opt:
      - no-new-privileges:true
    environment:
      DB_PASSWORD_FILE: /run/secrets/db_password
    secrets:
      - db_password
      - source: tls_key
        target: /etc/tls/key.pem
        uid: "1000"
        mode: 0400
secrets:
  db_password:
    file: ./db_password.txt
  tls_key:
    file: ./key.pem
