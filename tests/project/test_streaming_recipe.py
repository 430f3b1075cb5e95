"""examples/locked_stream.py behind real uvicorn."""

import asyncio
import socket
import threading
import time
from contextlib import ExitStack, closing

import pytest
import uvicorn

from tests.support.clients import SLACK, eventually, raw
from tests.support.docs import ROOT


def plain_answer(closed):
    def answer(conversation):
        try:
            while True:
                yield "word "
                time.sleep(0.02)
        finally:
            closed.append(conversation)

    return answer


def async_answer(closed):
    async def answer(conversation):
        try:
            yield "word "
            await asyncio.Event().wait()  # simulates a language model that is slow to respond
        finally:
            closed.append(conversation)

    return answer


@pytest.fixture(params=[plain_answer, async_answer])
def shop(request, valkey, engine_kind, monkeypatch):
    """The port of the application, and the conversations whose generators were closed."""
    monkeypatch.setenv("REDBOLT_ENGINE", engine_kind)
    monkeypatch.setenv("SHOP_REDIS", valkey.url)
    names, closed = {"__name__": "shop"}, []
    exec((ROOT / "examples/locked_stream.py").read_text(), names)
    names["answer"] = request.param(closed)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(names["app"], log_config=None, ws="none", loop="asyncio"))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield listener.getsockname()[1], closed
        server.should_exit = True
        thread.join()


def start_request(stack, port, path):
    """Send a request, and return its open connection and the response status."""
    connection = stack.enter_context(closing(socket.create_connection(("127.0.0.1", port), 20 * SLACK)))
    connection.sendall(f"GET {path} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
    return connection, int(connection.recv(12, socket.MSG_WAITALL)[9:])


@pytest.mark.slow
def test_streams_are_limited_and_a_client_disconnect_frees_its_locks(shop, valkey):
    port, closed = shop
    with ExitStack() as stack:
        first, status = start_request(stack, port, "/ann/chat/1")
        statuses = [
            start_request(stack, port, path)[1] for path in ("/bob/chat/1", "/ann/chat/2", "/ann/chat/3")
        ]
        assert [status, *statuses] == [200, 409, 200, 429]

        first.close()
        eventually(lambda: not raw(valkey, "EXISTS", "chat:1"), what="the lock is free")
        assert closed == ["1"]
        eventually(lambda: start_request(stack, port, "/ann/chat/1")[1] == 200)


@pytest.mark.slow
@pytest.mark.timing
def test_stream_lock_is_free_within_a_second_of_a_client_disconnect(shop, valkey):
    with ExitStack() as stack:
        assert start_request(stack, shop[0], "/ann/chat/1")[1] == 200
    eventually(lambda: not raw(valkey, "EXISTS", "chat:1"), 1)
