"""A socket.io application for gunicorn, and its client: `python3 chat.py HOST ADDRESS...`.

The client connects ten times. Each of its TCP connections goes to the next address.
"""

import itertools
import socket
import sys

import socketio

server = socketio.Server(async_mode="threading")
server.on("echo", lambda _session, message: message)


def refuse(_environment, start_response):
    start_response("401 Unauthorized", [("Content-Length", "0")])
    return []


app = socketio.WSGIApp(server, refuse)

if __name__ == "__main__":
    addresses, resolve = itertools.cycle(sys.argv[2:]), socket.getaddrinfo
    socket.getaddrinfo = lambda _host, *rest, **options: resolve(next(addresses), *rest, **options)
    for number in range(10):
        client = socketio.Client(reconnection=False, request_timeout=60)
        client.connect(f"http://{sys.argv[1]}", wait_timeout=60)
        assert (client.call("echo", number), client.transport()) == (number, "websocket")
        client.disconnect()
