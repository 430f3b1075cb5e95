"""Data that earlier releases have stored. `make` records it, and the functions here load it for a test.

``RELEASE.json`` has Redis keys, SQL tables and ZooKeeper nodes. ``RELEASE.pickles.gz`` has the pickles of
the expressions in `objects`, by kind of server, and ``RELEASE-subclasses.pickles.gz`` those of `subclasses`.
None of them needs the release, its libraries or git.
``format-10.json`` stands in for the next release: it has the keys that `make.make_format_10` has written.
"""

import gzip
import json
import pickle
import pickletools
import re
from functools import cache
from pathlib import Path

__all__ = ["COMMITS", "WITH_SERVER_DATA", "pickles_of", "server_data", "since"]

FOLDER = Path(__file__).parent
COMMITS = {
    "0.1.0-1": "e5c6cf9",
    "0.1.0-2": "77e3ceb",
    "0.1.0-3": "d879968",
    "0.1.0-4": "691c65a",
    "0.2.0": "c2e0d75",
    "0.3.0": "09257b4",
    "0.4.0": "9eb689f",
    "0.5.0": "1dc7b4a",
    "0.6.0": "27c4436",
    "0.7.0": "708caef",
    "0.8.0": "b090849",
    "0.9.0": "9c908ec",
    "0.10.0": "f44b872",
    "0.10.1": "d1a20ba",
    "0.11.0": "fc943db",
    "0.12.0": "e7b6111",
    "0.12.1": "dfc7d721",
    "0.13.0": "5493fc67",
}
"""The commit of each release, oldest first. Four releases had the version 0.1.0, so a suffix numbers them."""

WITH_SERVER_DATA = (
    "0.1.0-1", "0.1.0-2", "0.1.0-3", "0.1.0-4", "0.2.0", "0.3.0", "0.5.0", "0.9.0", "0.11.0", "0.12.1",
    "0.13.0",
)  # fmt: skip
"""The first release of each format version, and the last with the old way to trim a rate limiter (0.9.0) or
to store a fingerprint (0.12.1).

Pickles contain private names, which changed more often, so every release that can pickle a lock has samples.
"""

_PORT = re.compile(rb"(?<=127\.0\.0\.1:)\d+")


def since(first, releases=tuple(COMMITS)):
    """Those of the ``releases`` that are not older than ``first``."""
    later = list(COMMITS)[list(COMMITS).index(first) :]
    return [release for release in releases if release in later]


def server_data(release):
    return json.loads((FOLDER / f"{release}.json").read_text())


def pickles_of(release, kind, url):
    """The release's pickles for a kind of server, by expression, with the ports of the servers at ``url``."""
    recorded_url, pickles = _pickle_file(release)[kind]
    ports = dict(zip(_PORT.findall(recorded_url.encode()), _PORT.findall(url.encode()), strict=True))
    return {expression: _with_ports(data, ports) for expression, data in pickles.items()}


@cache
def _pickle_file(release):
    return pickle.loads(gzip.decompress((FOLDER / f"{release}.pickles.gz").read_bytes()))


def _with_ports(data, ports):
    """Replace ports in the numbers and strings of a pickle, without loading it."""
    operations = list(pickletools.genops(data))
    ends = [start for _, _, start in operations[1:]] + [len(data)]
    result = bytearray()
    for (operation, argument, start), end in zip(operations, ends, strict=True):
        if operation.name in ("BININT", "BININT2") and (port := ports.get(b"%d" % argument)):
            result += pickle.INT + port + b"\n"
        elif operation.name in ("BINUNICODE", "SHORT_BINUNICODE"):
            text = re.sub(rb"\d+", lambda number: ports.get(number[0], number[0]), argument.encode())
            result += pickle.BINUNICODE + len(text).to_bytes(4, "little") + text
        elif operation.name != "FRAME":  # frames are optional, and their lengths would be wrong
            result += data[start:end]
    return bytes(result)
