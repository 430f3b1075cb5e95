"""A proxy that counts the bytes and the script texts that clients send to one server."""

import hashlib
from collections import Counter, defaultdict
from functools import cache

from redbolt._lock.permits import _TOTAL_SCRIPT
from redbolt._redis.command_definition import _LUA_DIRECTORY, ALLOW_UNDECLARED_KEYS, source_of
from redbolt._stock.exactly_once import _READ_RECEIPT
from tests.support import resp
from tests.support.proxy import FaultProxy

LOADS = 3  # texts; a connection loads a script once for each command that runs it, and for a probe


def digest_of(text):
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()


@cache
def script_names():
    """The name of each script, by its digest."""
    texts = {"permit total": _TOTAL_SCRIPT, "stock receipt": _READ_RECEIPT}
    for path in _LUA_DIRECTORY.rglob("*.lua"):
        name = path.relative_to(_LUA_DIRECTORY).with_suffix("").as_posix()
        texts[name] = source_of(name)
    return {
        digest_of(flags + text): name
        for name, text in texts.items()
        for flags in (b"", ALLOW_UNDECLARED_KEYS)
    }


class ByteMeter(FaultProxy):
    """Counts what is sent in steady state, so it leaves out the texts that load a script.

    A connection loads a script with its first `LOADS` texts. Those before its first ``EVALSHA`` are left out
    too, because a client may send any number before a slow server has answered one.

    Attributes:
        runs: how often each script was sent, by text or by digest.
    """

    def __init__(self, node):
        self.runs = Counter()
        self._bytes = 0  # without the script texts
        self._unparsed = defaultdict(bytes)
        self._texts = Counter()
        self._sent_by_digest = set()
        self._repeats = defaultdict(list)  # the sizes of the texts, by connection and script
        super().__init__(node)

    def repeated_texts(self):
        """How often each script's text was sent on a connection that had loaded it."""
        return Counter(name for (_, name), sizes in self._repeats.items() for _ in sizes)

    def steady_bytes(self, without_texts=()):
        texts = (sum(sizes) for (_, name), sizes in self._repeats.items() if name not in without_texts)
        return self._bytes + sum(texts)

    def _add(self, link, flow, item, delay=0.0):
        if flow is link.up and isinstance(item, bytes):
            data = self._unparsed[link] + item
            while found := resp.parse_command(data):
                words, length = found
                self._record(link, words, length)
                data = data[length:]
            self._unparsed[link] = data
        super()._add(link, flow, item, delay)

    def _record(self, link, words, length):
        self._bytes += length
        command = words[0].upper()
        if command not in (b"EVAL", b"EVALSHA"):
            return

        digest = digest_of(words[1]) if command == b"EVAL" else words[1]
        name = script_names().get(digest, f"unknown script {digest.decode()}")
        self.runs[name] += 1
        use = link, name
        if command == b"EVAL":
            self._bytes -= len(words[1])
            self._texts[use] += 1
            if self._texts[use] > LOADS:
                self._repeats[use].append(len(words[1]))
        elif use not in self._sent_by_digest:
            self._sent_by_digest.add(use)
            self._repeats.pop(use, None)
