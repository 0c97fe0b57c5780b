"""A list of notes in PostgreSQL. deploy/guide/start/tutorial.md deploys it."""

import os
import socket
from contextlib import closing
from pathlib import Path

import psycopg2
from flask import Flask, request

app = Flask(__name__)


def query(sql, *parameters):
    password = Path("/run/secrets/db_password").read_text().strip()
    connection = psycopg2.connect(host="db", user="postgres", password=password, connect_timeout=10)
    with closing(connection), connection, connection.cursor() as cursor:
        cursor.execute(sql, parameters)
        return "".join(f"{body}\n" for (body,) in cursor)


@app.get("/version")
def version():
    return f"{os.getenv('VERSION', 'dev')} {socket.gethostname()}\n"


@app.get("/notes")
def list_notes():
    return query("SELECT body FROM notes ORDER BY id")


@app.post("/notes")
def add_note():
    return query("INSERT INTO notes (body) VALUES (%s) RETURNING body", request.form["body"])
