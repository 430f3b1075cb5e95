"""Benchmark rows for redbolt and for other lock libraries (peers), run in-process or in subprocesses."""

from bench.peers.apart import PEERS, Peer, Process, Worker
from bench.peers.contending import CONTENDING, Contending
from bench.peers.in_process import MULTI, Redbolt, RedisPy, RedlockPy, Threads

__all__ = [
    "CONTENDING",
    "MULTI",
    "PEERS",
    "Contending",
    "Peer",
    "Process",
    "Redbolt",
    "RedisPy",
    "RedlockPy",
    "Threads",
    "Worker",
]
