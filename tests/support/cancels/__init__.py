"""Cancel calls at random moments, in every way that asyncio has, and check the state afterwards.

A `CancelCase` is one operation on one lock type, engine, event loop and network path. `CancelCase.run` runs
the operation many times, several at once, and returns statistics. Each run cancels its call once, at a random
point: when the call has just created the future that it is about to await, in the loop iteration in which
this future gets its result, after a number of loop iterations, or after some time.
"""
