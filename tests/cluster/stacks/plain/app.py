"""A Flask application whose behaviour depends on the name of its version."""

import os
import threading
import time

from flask import Flask

VERSION = os.environ["VERSION"]
app = Flask(__name__)

if VERSION == "silent":
    time.sleep(86400)
if VERSION == "crashing":
    threading.Timer(3, os._exit, [1]).start()


@app.get("/")
def version():
    return VERSION


@app.get("/health")
def health():
    return "", 500 if VERSION == "unhealthy" else 200
