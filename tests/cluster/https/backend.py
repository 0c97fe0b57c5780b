"""The application behind the routes. It serves HTTP/1.1 on port 8000, and exits at once on SIGTERM.

.../request   the request's path and headers
/digest       the SHA-256 of the request's body
/hold/NAME    the line `started`, and the line `finished` once the file NAME exists beside this script
/healthy      status 200
any other     `NODE version VERSION`, with the status STATUS; all three are environment variables

With STREAMS set, it also echoes WebSocket messages on port 8001, and gRPC messages on port 8002.
"""

import hashlib
import os
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingTCPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.endswith("/request"):
            headers = [f"{name.lower()}: {value}" for name, value in self.headers.items()]
            self.respond("\n".join([self.path, *headers]))
        elif self.path == "/digest":
            self.respond(hashlib.sha256(body).hexdigest())
        elif self.path.startswith("/hold/"):
            self.hold(Path(__file__).with_name(self.path.removeprefix("/hold/")))
        elif self.path == "/healthy":
            self.respond("healthy")
        else:
            self.respond("{NODE} version {VERSION}".format_map(os.environ), int(os.getenv("STATUS", 200)))

    do_POST = do_GET

    def respond(self, text, status=200):
        self.send_response(status)
        self.send_header("Content-Length", len(text) + 1)
        self.end_headers()
        self.wfile.write(f"{text}\n".encode())

    def hold(self, gate):
        self.send_response(200)
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.wfile.write(b"8\r\nstarted\n\r\n")
        while not gate.exists():
            time.sleep(0.1)
        self.wfile.write(b"9\r\nfinished\n\r\n0\r\n\r\n")

    def log_message(self, *_):
        pass


def start_websockets():
    from websockets.sync.server import serve

    def echo(connection):
        for message in connection:
            connection.send(message)

    threading.Thread(target=serve(echo, "0.0.0.0", 8001).serve_forever).start()


def start_grpc():
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    def echo(messages, context):
        yield from messages
        context.abort(grpc.StatusCode.OUT_OF_RANGE, "no more messages")

    service = grpc.method_handlers_generic_handler("test.Echo", {"Echo": grpc.stream_stream_rpc_method_handler(echo)})
    server = grpc.server(ThreadPoolExecutor(), [service])
    server.add_insecure_port("0.0.0.0:8002")
    server.start()
    threading.Thread(target=server.wait_for_termination).start()


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if "STREAMS" in os.environ:
    start_websockets()
    start_grpc()
ThreadingTCPServer.request_queue_size = 128
ThreadingTCPServer(("0.0.0.0", 8000), Handler).serve_forever()
