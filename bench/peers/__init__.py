"""Benchmark rows for redbolt and for other lock libraries (peers), run in-process or in subprocesses."""

from bench.peers.contention_peers import CONTENTION_PEERS, ContentionPeer
from bench.peers.in_process import MULTI_LOCK_SIZE, RedboltRow, RedisPyRow, RedlockPyRow, ThreadedRow
from bench.peers.out_of_process import PEERS, Peer, Process, Worker

__all__ = [
    "CONTENTION_PEERS",
    "MULTI_LOCK_SIZE",
    "PEERS",
    "ContentionPeer",
    "Peer",
    "Process",
    "RedboltRow",
    "RedisPyRow",
    "RedlockPyRow",
    "ThreadedRow",
    "Worker",
]
