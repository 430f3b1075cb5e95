"""Runs one cell of the table: reaches a state, replaces the primary, and checks the next calls."""

from concurrent.futures import wait

from tests.support.clients import eventually
from tests.support.timing_checks import timing_check
from tests.system.old_primary.application import PATIENCE
from tests.system.old_primary.deployments import TAG
from tests.system.old_primary.states import EARLIER, RENEWAL_INTERVAL


class Scene:
    """One failover of a deployment under an application.

    Attributes:
        in_flight: the future of the call that waits for the old primary, if any.
        holders: the leases that are renewed, by name. The new primary has none of them.
    """

    def __init__(self, deployment, app, clock, monkeypatch, stack):
        self.deployment = deployment
        self.old = deployment.old
        self.new = deployment.new
        self.app = app
        self.clock = clock
        self.monkeypatch = monkeypatch
        self.stack = stack
        self.in_flight = None
        self.holders = {}
        self._new_calls = {}

    def run(self, state):
        self.app.use_client()
        self.deployment.prepare(self.app)
        self.app.make_available(self.deployment.old_server, EARLIER)
        state.reach(self)
        self.deployment.fail_over(self.app)
        if state.blocks_loop and self.in_flight is not None:
            with timing_check():
                assert not self.in_flight.done(), "the call has ended before the failover"

        sent_before = len(self.old.received)
        try:
            if state.then:
                state.then(self)
            is_blocked = state.blocks_loop and self.app.api == "tasks" and self.deployment.keeps_loop_waiting
            self._check_progress(is_blocked)
        finally:  # a timeout must not hide a grant
            self.resume()
            self._check_safety(self.old.received[sent_before:])

    def resume(self):
        self.new.resume()
        self.old.resume()
        wait(self._new_calls.values(), PATIENCE)

    def start_new_call(self):
        """Ask for something that only the old primary would grant."""
        name = f"{TAG}new-{len(self._new_calls)}"
        self.app.make_available(self.deployment.old_server, name)
        self.app.make_unavailable(self.deployment.new_server, name)
        self._new_calls[name] = self.app.start(self.app.request(name))
        return self._new_calls[name]

    def count_sent(self, name):
        return self.old.received.count(name.encode()) + self.new.received.count(name.encode())

    def await_losses(self):
        def has_learnt():
            return all(lease.lost for lease in self.holders.values())

        eventually(has_learnt, 5, "each holder has learnt of its loss")

    def _check_progress(self, is_blocked):
        call = self.start_new_call()
        if is_blocked:
            wait([call], 0.02)  # lets the call reach the connection
            self.resume()
        with timing_check():
            assert not wait(self._new_calls.values(), PATIENCE).not_done, "a new call waits"
        for each in self._new_calls.values():
            each.result()

        self.resume()
        name = f"{TAG}free"
        self.app.make_unavailable(self.deployment.old_server, name)
        self.app.make_available(self.deployment.new_server, name)
        assert self.app.do(self.app.request(name)), "the old primary has answered a call after resuming"

        if self.holders:
            self.clock(RENEWAL_INTERVAL)
            self.await_losses()

    def _check_safety(self, sent_later):
        for name, call in self._new_calls.items():
            is_granted = call.done() and not call.exception() and call.result()
            assert not is_granted, "the old primary has granted a new call"
            assert name.encode() not in sent_later, "a new call was sent to the old primary"
        for name in self.holders:
            assert name.encode() not in sent_later, "a renewal was sent to the old primary"
