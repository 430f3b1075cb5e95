"""Heartbeats and sweeps, which restore tokens soon after a node has restarted without its data."""

from statistics import median

import pytest

from redbolt._base.clock import now_ns
from redbolt._redis.protocol.commands import RENEW
from tests.support.clients import eventually, raw, urls_of
from tests.support.leases import acquire_and_renew, stored_tokens, wait_for_replies, wait_for_watchdog
from tests.support.requests import by_command
from tests.support.resp import OK
from tests.support.scripted_node import ScriptedNode
from tests.support.steps import hang_up

DAY = 86_400  # with a lease this long, each renewal in these tests is an early one
NODE_TIMEOUT = 600  # moving the clock must not make a reply overdue


@pytest.fixture
def servers(valkeys):
    return list(valkeys)[:3]


def hold(engine, key, **options):
    return acquire_and_renew(engine, key, None, lease=DAY, limit=NODE_TIMEOUT, **options)


def renewals_of(leases):
    return sum(lease.renewal.renewed for lease in leases)


def wait_for_next_renewal(leases, clock):
    before = renewals_of(leases)
    clock(1.1)
    eventually(lambda: renewals_of(leases) > before, what="a lease was renewed early")
    eventually(lambda: not any(lease.renewal.busy for lease in leases))


def acquire_many(engine, count, **options):
    leases = [hold(engine, b"name:%d" % number, await_replies=False, **options) for number in range(count)]
    for lease in leases:
        wait_for_replies(engine, lease.token)
    return leases


def wait_for_sweep(leases, clock):
    wait_for_next_renewal(leases, clock)
    wait_for_next_renewal(leases, clock)
    eventually(lambda: all(lease.renewal.renewed and not lease.renewal.busy for lease in leases), 15)


def hold_many(engine, count, clock, **options):
    """Acquire leases, and wait for the sweep that follows the first renewal connections."""
    leases = acquire_many(engine, count, **options)
    wait_for_sweep(leases, clock)
    return leases


def assert_one_renewal_a_second(leases, clock):
    """Use the median, because each node's first vote starts a sweep, and the last one can come late."""
    rates = []
    for _ in range(5):
        started_ns = now_ns()
        before = renewals_of(leases)
        wait_for_next_renewal(leases, clock)
        rates.append((renewals_of(leases) - before) / ((now_ns() - started_ns) / 1e9))
    assert median(rates) < 2


def test_heartbeat_renews_one_lease_a_second(engine_of, servers, clock):
    leases = hold_many(engine_of(*urls_of(servers)), 50, clock)
    assert_one_renewal_a_second(leases, clock)


def test_node_that_hangs_up_on_each_connection_causes_no_sweep(engine_of, servers, clock):
    answer = by_command(SET=OK, EVAL=hang_up(), EVALSHA=hang_up())
    with ScriptedNode(answer=answer) as node:
        leases = hold_many(engine_of(*urls_of(servers[:2]), node.url), 50, clock, command=RENEW)
        assert_one_renewal_a_second(leases, clock)


def test_all_tokens_are_restored_after_a_restart(engine_of, servers, clock):
    leases = hold_many(engine_of(*urls_of(servers)), 50, clock)
    servers[1].kill()
    wait_for_next_renewal(leases, clock)
    servers[1].start(empty=True)

    wait_for_next_renewal(leases, clock)
    wait_for_next_renewal(leases, clock)
    eventually(lambda: raw(servers[1], "DBSIZE") == 50)
    assert stored_tokens(servers, leases[-1].key) == [leases[-1].token] * 3


def test_burst_of_renewals_restores_every_token(engine_of, engine_kind, servers, clock):
    """The node has lost its scripts too, so the whole burst is sent again as longer commands."""
    leases = acquire_many(engine_of(*urls_of(servers)), 2500, command=RENEW)
    raw(servers[0], "CLIENT", "KILL", "TYPE", "normal")  # the first sweep may have preceded the last acquire
    wait_for_sweep(leases, clock)
    raw(servers[2], "FLUSHALL")
    raw(servers[2], "SCRIPT", "FLUSH")
    servers[2].pause()
    burst_ns = now_ns() + DAY * 1_000_000_000 // 3
    clock(DAY / 3 + 1)
    sent = 1500 if engine_kind == "native" else 2500  # natively, even overdue renewals wait for a backlog
    eventually(lambda: sum(lease.renewal.started_ns > burst_ns for lease in leases) >= sent)

    servers[2].resume()
    eventually(lambda: raw(servers[2], "DBSIZE") == 2500)


def test_lease_that_no_renewal_can_restore_is_not_renewed_early(engine_of, servers, clock):
    engine = engine_of(*urls_of(servers))
    others = {
        "fixed": hold(engine, b"fixed", command=None),
        "without a restore": hold(engine, b"without a restore", restore=None),
        "at its hold limit": hold(engine, b"at its hold limit", held=DAY / 2),
        "paused": hold(engine, b"paused"),
        "extended": hold(engine, b"extended"),
    }
    others["paused"].renewal.pause()
    others["extended"].renewal.note(now_ns(), 2 * DAY * 1000, now_ns() + 2 * DAY * 980_000_000)
    before = {name: (lease.renewal.renewed, 0) for name, lease in others.items()}

    hold_many(engine, 5, clock)
    assert {name: (lease.renewal.renewed, lease.renewal.lost) for name, lease in others.items()} == before


def test_engine_with_one_node_renews_nothing_early(one_node_engine, clock):
    lease = hold(one_node_engine, b"name")
    for _ in range(3):
        clock(1.1)
        wait_for_watchdog(one_node_engine)
    assert lease.renewal.renewed == 0
