"""A holder's call that overlaps the move of its renewal to another server of a cluster."""

from types import SimpleNamespace

import pytest

from redbolt._base.clock import NEVER, now_ns
from redbolt._redis.engine import Settings
from redbolt._redis.engine.contract import GONE
from redbolt._redis.engine.slot_renewal import SlotRenewal
from redbolt._redis.protocol.commands import EXTEND
from tests.support.clients import eventually
from tests.support.leases import acquire_and_renew


@pytest.fixture
def moving(engine_of, valkey):
    """A `SlotRenewal`. ``moving.meanwhile`` runs just after its next renewal has been created, and
    ``moving.wrap`` can replace that renewal.
    """
    engine = engine_of(valkey.url)
    lease = acquire_and_renew(engine)
    lease.renewal.stop()
    state = SimpleNamespace(meanwhile=lambda: None, wrap=lambda renewal: renewal)

    def renew(*arguments):
        renewal = engine.renew(*arguments)
        state.meanwhile()
        return state.wrap(renewal)

    router = SimpleNamespace(inner=SimpleNamespace(renew=renew))
    settings = Settings(30_000, 1, 302_000_000, 10**9, renew=EXTEND)
    state.renewal = SlotRenewal(router, lease.key, lease.token, settings, NEVER, None)
    state.renewal.begin(lease.votes)
    yield state
    state.renewal.stop()


def test_validity_that_is_shortened_during_the_move_stays_short(moving):
    end_ns = now_ns() + 20 * 10**9
    moving.renewal.pause()  # as during an extension
    moving.meanwhile = lambda: moving.renewal.shorten(end_ns)
    moving.renewal.reroute()
    assert moving.renewal.valid_until_ns == end_ns


def test_move_alone_keeps_the_validity(moving):
    end_ns = moving.renewal.valid_until_ns
    moving.renewal.reroute()
    assert moving.renewal.valid_until_ns == end_ns


def test_hold_limit_that_is_set_during_the_move_ends_the_renewal(moving, clock):
    limit_ns = now_ns() + 35 * 10**9
    moving.meanwhile = lambda: moving.renewal.bound(limit_ns)
    moving.renewal.reroute()
    clock(11)
    eventually(lambda: moving.renewal.renewed)
    assert moving.renewal.valid_until_ns <= limit_ns


def test_loss_during_the_move_ends_the_new_renewal(moving):
    before = moving.renewal._inner
    moving.meanwhile = lambda: before.lose(GONE)
    moving.renewal.reroute()
    assert not moving.renewal.valid_until_ns
    eventually(lambda: moving.renewal.lost)


def test_renewal_continues_if_an_extension_ends_during_the_move(moving, clock):
    class ResumedBeforePause:
        def __init__(self, renewal):
            self._renewal = renewal

        def __getattr__(self, name):
            return getattr(self._renewal, name)

        def pause(self):
            moving.renewal.resume()
            self._renewal.pause()

    moving.renewal.pause()
    moving.wrap = ResumedBeforePause
    moving.renewal.reroute()
    clock(11)
    eventually(lambda: moving.renewal.renewed)
