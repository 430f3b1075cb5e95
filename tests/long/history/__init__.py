"""Real locks on real servers while both fail. Afterwards the logs are checked for overlapping claims.

python -m tests.long.history --seconds 60

Six processes acquire three locks on five servers: with both engines, with threads and tasks, with and without
renewal. Meanwhile servers are stopped, killed, disconnected and slowed down, replies are lost, scripts are
flushed, and connections are killed. The processes themselves are stopped, or keep the GIL for a long time. A
claim lasts from the return of ``acquire`` until the lock was last seen to be held. Claims of one lock must
never overlap. A sixth server, which has no faults, is a second check: each holder writes its name there, and
must find it unchanged. One of the locks has fences, which must rise.

Four more processes add to a number in transactions, on a server of their own: its replies are lost, it is
stopped and killed, and so are they. At the end, what their callers were told is compared with the data. This
server keeps its data when it is killed: no client can prevent the loss of data by a server that forgets.

Afterwards, for a third of the time, locks with default settings meet a server that does: see `removals`. Then
processes with default settings share a hot lock through pauses, slow restarts and errors: see `hot_lock`.
Then each waiter must get its turn, and no free lock may stay unused: see `turns`.
Last, the available, reserved and sold goods of a `Stock` must add up, also behind twemproxy and beside an
earlier release: see `stock`.
"""
