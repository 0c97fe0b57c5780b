"""Appends each request to a file, as a line of JSON. Usage: receiver.py ADDRESS PORT DIRECTORY

If DIRECTORY has a file with the name of the request's path, the request is not recorded. The file holds
the status of the response, or `hang`.
"""
import json
import pathlib
import socketserver
import sys
import time
from http.server import BaseHTTPRequestHandler

directory = pathlib.Path(sys.argv[3])


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        hook = self.path.rsplit("/", 1)[-1]
        fault = directory / hook
        status = fault.read_text() if fault.is_file() else None
        if status == "hang":
            while fault.exists():
                time.sleep(0.2)
            return
        if not status:
            request = {"hook": hook, "id": self.headers.get("webhook-id"), "body": body}
            with open(directory / "requests.json", "ab", buffering=0) as log:
                log.write(json.dumps(request).encode() + b"\n")
        self.send_response(int(status or 204))
        self.end_headers()

    do_GET = do_POST

    def log_message(self, *_):
        pass


# The scenarios of a bed each start a receiver on the same port.
socketserver.ThreadingTCPServer.allow_reuse_address = True
server = socketserver.ThreadingTCPServer((sys.argv[1], int(sys.argv[2])), Handler)
(directory / "requests.json").touch()
server.serve_forever()
