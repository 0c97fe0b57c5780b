services:
  web:
    image: debian/flask
    command: gunicorn --preload --chdir /srv --bind 0.0.0.0:8000 --threads 4 app:app
    environment: [VERSION]
    ports: ["${PORT}:8000"]
    volumes: ["./app.py:/srv/app.py:ro"]
  worker:
    image: shoal/idle:1
    environment: [VERSION]
    command: sh -c 'trap "sleep 2; exit" TERM; sleep 1d & wait'
