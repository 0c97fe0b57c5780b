FROM python:3.13-slim
RUN pip install --no-cache-dir flask gunicorn psycopg2-binary
COPY notes.py /srv/
USER nobody
HEALTHCHECK CMD python3 -c "from urllib.request import urlopen; urlopen('http://127.0.0.1:8000/version')"
CMD ["gunicorn", "--chdir", "/srv", "--bind", "0.0.0.0:8000", "--threads", "4", "notes:app"]
