#!/usr/bin/python3
"""Stands in for a migration tool. `migrate` runs the image's $MIGRATION, and `migrate notes 0041` its $REVERSAL."""

import os
import sys
from pathlib import Path

import psycopg2

variable = {"migrate": "MIGRATION", "migrate notes 0041": "REVERSAL"}[" ".join(sys.argv[1:])]
password = Path("/run/secrets/db_password").read_text().strip()
with psycopg2.connect(host="db", password=password, connect_timeout=10) as connection:
    connection.cursor().execute(os.getenv(variable, "SELECT 1"))
