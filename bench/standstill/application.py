"""The WSGI application of ``python -m bench standstill``: every request takes the same lock."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass
from typing import NamedTuple
from wsgiref.types import StartResponse, WSGIEnvironment

import redbolt

__all__ = ["Application", "Grant"]

HOLD = 0.001  # seconds


class Grant(NamedTuple):
    """The worker that got the lock, and the monotonic time at which it entered the block."""

    pid: int
    at: float


@dataclass
class Application:
    """Takes a lock with default settings, and responds with its `Grant`."""

    url: str
    engine: str

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
        with redbolt.Lock(self.url, "standstill", engine=self.engine):
            grant = Grant(os.getpid(), time.monotonic())
            time.sleep(HOLD)
        start_response("200 OK", [("Content-Type", "application/json")])
        return [json.dumps(grant).encode()]
