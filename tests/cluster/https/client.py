"""Exchanges messages with backend.py over TLS. Each message waits for the last one's echo, so a proxy must not buffer.

Usage: client.py websocket|grpc HOSTNAME ADDRESS
"""

import asyncio
import queue
import ssl
import sys
from pathlib import Path

import grpc
from websockets.asyncio.client import connect

MESSAGES = [b"first", bytes(range(256)) * 2000, b"last"]
ROOTS = Path("roots.pem")
TIMEOUT = 60


def check_websocket(hostname, address):
    # The library's synchronous client shares a TLS socket between two threads, and fails one connection in a hundred.
    asyncio.run(asyncio.wait_for(echo_over_websocket(hostname, address), TIMEOUT))


async def echo_over_websocket(hostname, address):
    context = ssl.create_default_context(cafile=ROOTS)
    url = f"wss://{hostname}/socket"
    async with connect(url, host=address, ssl=context, proxy=None, open_timeout=None) as connection:
        for message in MESSAGES:
            await connection.send(message)
            assert await connection.recv() == message
    assert connection.close_code == 1000, connection.close_code


def check_grpc(hostname, address):
    options = [("grpc.ssl_target_name_override", hostname), ("grpc.enable_http_proxy", 0)]
    channel = grpc.secure_channel(f"ipv4:{address}:443", grpc.ssl_channel_credentials(ROOTS.read_bytes()), options)
    requests = queue.Queue()
    call = channel.stream_stream("/test.Echo/Echo")(iter(requests.get, None), timeout=TIMEOUT)
    for message in MESSAGES:
        requests.put(message)
        assert next(call) == message
    requests.put(None)
    # The status arrives in the trailers.
    assert (call.code(), call.details()) == (grpc.StatusCode.OUT_OF_RANGE, "no more messages"), call


{"websocket": check_websocket, "grpc": check_grpc}[sys.argv[1]](*sys.argv[2:])
