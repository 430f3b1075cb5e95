"""The pure engine's reply reader, compared with that of hiredis."""

from __future__ import annotations

import tracemalloc

import pytest

from redbolt._redis.engine.contract import MAX_KEY, MAX_REPLY
from redbolt._redis.pure.resp import (
    ERROR,
    OTHER,
    PUSH,
    Reader,
    Reply,
)

try:
    import hiredis
except ImportError:
    hiredis = None  # type: ignore[assignment]


VALID_REPLIES = (
    b"+OK\r\n",
    b"+\r\n",
    b"-ERR no \xe2\x82\xac\r\n",
    b":0\r\n",
    b":-9223372036854775808\r\n",
    b":9223372036854775807\r\n",
    b"$0\r\n\r\n",
    b"$12\r\nab\r\n+OK\r\n$-1\r\n",
    b"$-1\r\n",
    b"*-1\r\n",
    b"*0\r\n",
    b"*2\r\n*2\r\n:1\r\n$2\r\n\r\n\r\n*0\r\n",
    b"_\r\n",
    b",1.5\r\n",
    b"#t\r\n",
    b"(123456789012345678901234567890\r\n",
    b"=7\r\ntxt:a\r\n\r\n",
    b"%1\r\n+a\r\n*1\r\n:1\r\n",
    b"~2\r\n+a\r\n+b\r\n",
    b">2\r\n+invalidate\r\n*1\r\n$1\r\na\r\n",
)
INVALID_REPLIES = (
    b"HTTP/1.1 400 Bad Request\r\n\r\n",
    b"\r\n",
    b"OK\r\n",
    b":\r\n",
    b":+1\r\n",
    b"(-1000\x0700\r\n",
    b"#x\r\n",
    b",1.x\r\n",
    b":01\r\n",
    b":1x\r\n",
    b":9223372036854775808\r\n",
    b"$-2\r\n",
    b"$x\r\n",
    b"*-2\r\n",
    b"*1\r\n?\r\n",
    b"+a\nb\r\n",
    b"-a\rb\r\n",
    b"_x\r\n",
)


def normalize(reply: Reply) -> object:
    """Convert a reply to a form that can be compared with hiredis."""
    kind, value = reply
    if kind == ERROR:
        assert isinstance(value, bytes)
        return f"error {value.decode(errors='replace')}"
    return {OTHER: "other", PUSH: "push"}.get(kind, value)


def normalize_hiredis(value: object) -> object:
    if isinstance(value, hiredis.PushNotification):
        return "push"
    if isinstance(value, list | dict | set | float | bool):
        return "other"
    return f"error {value}" if isinstance(value, hiredis.ReplyError) else value


def parse_chunks(pieces: list[bytes]) -> list[object]:
    reader = Reader()
    replies = [normalize(reply) for piece in pieces for reply in reader.feed(piece)]
    return [*replies, "garbage"] if reader.fault else replies


def parse_chunks_with_hiredis(pieces: list[bytes]) -> list[object]:
    reader = hiredis.Reader(notEnoughData=...)
    replies: list[object] = []
    for piece in pieces:
        reader.feed(piece)
        while True:
            try:
                value = reader.gets()
            except hiredis.ProtocolError:
                return [*replies, "garbage"]
            if value is ...:
                break
            replies.append(normalize_hiredis(value))
    return replies


def is_comparable(stream: bytes) -> bool:
    """False for big numbers and verbatim strings, which hiredis returns as plain text."""
    return stream[:1] not in (b"(", b"=")


@pytest.mark.skipif(hiredis is None, reason="hiredis-py is not installed")
@pytest.mark.parametrize("stream", [*filter(is_comparable, VALID_REPLIES), *INVALID_REPLIES], ids=repr)
@pytest.mark.heavy
def test_reader_agrees_with_hiredis_wherever_the_stream_is_split(stream: bytes) -> None:
    for data in (stream, b"+OK\r\n" + stream + b":1\r\n", stream + stream):
        expected = parse_chunks_with_hiredis([data])
        assert parse_chunks([data]) == expected
        assert parse_chunks([data[i : i + 1] for i in range(len(data))]) == expected
        for offset in range(1, len(data)):
            assert parse_chunks([data[:offset], data[offset:]]) == expected
            for second in range(offset + 1, min(offset + 6, len(data))):
                assert parse_chunks([data[:offset], data[offset:second], data[second:]]) == expected


def test_an_incomplete_push_uses_little_memory() -> None:
    reader = Reader()
    big = b"$%d\r\n%b\r\n" % (MAX_KEY, b"x" * MAX_KEY)
    tracemalloc.start()
    try:
        assert not reader.feed(b">1000\r\n")
        for _ in range(12):
            assert not reader.feed(big)
        assert tracemalloc.get_traced_memory()[0] < 4 * MAX_KEY
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("start", [b"", b"+", b"$90000000\r\n", b"*60000\r\n", b">60000\r\n"], ids=repr)
def test_reader_rejects_a_reply_longer_than_max_reply(start: bytes) -> None:
    reader = Reader()
    block = b":1\r\n" * 1024 if start[:1] in (b"*", b">") else b"x" * 4096
    reader.feed(start or b"-")
    if start[:1] in (b"*", b">"):
        block = b"$200\r\n" + b"x" * 200 + b"\r\n"
    sent = 0
    while not reader.fault:
        reader.feed(block)
        sent += len(block)
        assert sent <= MAX_REPLY + len(block)
    assert sent > MAX_REPLY - 10_000


@pytest.mark.parametrize("block", [b"*1\r\n", b":1\r\n"], ids=repr)
def test_reader_rejects_a_reply_with_too_many_elements(block: bytes) -> None:
    """Parsing such a reply would block the event loop, and all threads that wait for the GIL."""
    reader = Reader()
    reader.feed(b"*60000\r\n")
    sent = 0
    while not reader.fault:
        reader.feed(block * 1024)
        sent += 1024
    assert sent < 10_000
