"""Runs real locks on real servers under injected faults, then checks the logs for overlapping claims.

python -m tests.long.history --seconds 60

Six processes acquire three locks on five servers: with both engines, with threads and tasks, with and without
renewal. Meanwhile servers are stopped, killed, disconnected and slowed down, replies are lost, scripts are
flushed, and connections are killed. The processes themselves are stopped, or keep the GIL for a long time. A
claim lasts from the return of ``acquire`` until the lock was last seen to be held. Claims of one lock must
never overlap. A sixth server, which has no faults, is a second check: each holder writes its name there, and
must find it unchanged. One of the locks has fences, which must rise.

Four more processes increment a number in transactions, on a separate server. Its replies are lost, and both
the server and the processes are stopped and killed. At the end, the outcomes that the callers received are
compared with the data. This server keeps its data when it is killed, because no client can prevent data loss
on a server without persistence.

Afterwards, for a third of the time, locks with default settings run on a server that does lose data: see
`key_removals`. Then processes with default settings share a hot lock through pauses, slow restarts and
errors: see `hot_lock`. Then each waiter must get its turn, and no free lock may stay unused: see `fairness`.
Last, the available, reserved and sold quantities of a `Stock` must add up, also behind twemproxy and together
with an earlier release: see `stock`.
"""
