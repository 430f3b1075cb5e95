"""Cancel calls at random moments, in every way that asyncio has, and check the state afterwards.

A cell is one operation on one kind of lock, engine, loop and path to the servers. `Cell.run` runs a number of
trials of it, several at a time, and returns how they ended. Each trial cancels its call once, at a random
moment: when the call has just created the future that it is about to await, in the loop iteration in which
this future gets its result, after a number of loop iterations, or after some time.
"""
