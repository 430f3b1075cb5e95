"""Hypothesis state machines that draw the lock objects and the steps of a `Program` or a `SharedProgram`.

No rule has a precondition, because a seed must draw the same program on a machine of any speed. A step that
needs the lock acquires it first, and a step that does not apply to the lock type does nothing.
"""

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from .model import Options
from .program import Program
from .shared import SharedProgram

objects = st.integers(0, 2)
options = st.builds(
    Options,
    timeout=st.sampled_from([None, 1, 1 / 3, 3, 10, 60, 3600]),
    renew=st.sampled_from([None, True, False]),
    max_hold=st.none() | st.sampled_from([2, 0.5, 45, 100, 7200]),
    thread_local=st.booleans(),
    confirm_reentry=st.booleans(),
    confirm_release=st.booleans(),
    on_lost=st.booleans(),
)
pauses = st.sampled_from([0.4, 0.05, 1.5, 11, 50, 4000, "into the last second", "past the end"])


class Holder(RuleBasedStateMachine):
    def __init__(self, setting):
        super().__init__()
        self.setting, self.program = setting, None

    @initialize(
        lock_type=st.runner().flatmap(lambda self: st.sampled_from(list(self.setting.types))),
        api=st.sampled_from(["threads", "tasks"]),
        drawn=st.tuples(options, options, options),
        retakes=st.booleans(),
        depth=st.integers(0, 3),
    )
    def create_locks(self, lock_type, api, drawn, retakes, depth):
        self.program = Program(self.setting, self.setting.types[lock_type], api, drawn, retakes)
        for index in range(depth):
            self.program.run(Program.acquire, index, "call")

    @rule(index=objects)
    def acquire(self, index):
        self.program.run(Program.acquire, index, "call")

    @rule(index=objects, style=st.sampled_from(["with", "transaction", "resume"]))
    def enter_block(self, index, style):
        self.program.run(Program.acquire, index, style)

    @rule(depth=objects, elsewhere=st.booleans())
    def release(self, depth, elsewhere):
        self.program.run(Program.release, depth, elsewhere)

    @rule(
        index=objects,
        seconds=st.sampled_from([2, 0.4, 100, 3600]),
        replace_ttl=st.booleans(),
        elsewhere=st.booleans(),
    )
    def extend(self, index, seconds, replace_ttl, elsewhere):
        self.program.run(Program.extend, index, seconds, replace_ttl, elsewhere)

    @rule(index=objects, elsewhere=st.booleans())
    def reacquire(self, index, elsewhere):
        self.program.run(Program.reacquire, index, elsewhere)

    @rule(index=objects)
    def ask_owned(self, index):
        self.program.run(Program.ask_owned, index)

    @rule(index=objects)
    def hand_over(self, index):
        self.program.run(Program.hand_over, index)

    @rule(index=objects, seconds=pauses)
    def wait(self, index, seconds):
        self.program.run(Program.wait, index, seconds)

    @rule(index=objects, servers=st.integers(1, 3))
    def delete_key(self, index, servers):
        self.program.run(Program.delete_key, index, servers)

    def teardown(self):
        if self.program is not None:
            self.program.close()


class Jobs(RuleBasedStateMachine):
    def __init__(self, setting):
        super().__init__()
        self.setting, self.program = setting, None

    @initialize(
        lock_type=st.runner().flatmap(lambda self: st.sampled_from(SharedProgram.types_in(self.setting))),
        api=st.sampled_from(["threads", "tasks"]),
        is_renewed=st.booleans(),
    )
    def create_lock(self, lock_type, api, is_renewed):
        self.program = SharedProgram(self.setting, self.setting.types[lock_type], api, is_renewed)

    @rule(job=objects, is_block=st.booleans())
    def acquire(self, job, is_block):
        self.program.run(SharedProgram.acquire, job, is_block)

    @rule(job=objects)
    def release(self, job):
        self.program.run(SharedProgram.release, job)

    @rule(job=objects, fault=st.sampled_from(["cancelled", "unconfirmed"]))
    def fail_to_release(self, job, fault):
        self.program.run(SharedProgram.release, job, fault)

    @rule(job=objects, how=st.sampled_from(["in time", "by a heartbeat"]), cleans_up=st.booleans())
    def lose(self, job, how, cleans_up):
        self.program.run(SharedProgram.lose, job, how, cleans_up)

    def teardown(self):
        if self.program is not None:
            self.program.close()
