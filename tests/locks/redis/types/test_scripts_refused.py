"""A user whose scripts are refused keeps its locks, and everybody else keeps the scripts' protection."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest

import redbolt
from redbolt._redis.protocol.commands import EXTEND
from redbolt.local import LocalNodes
from tests.support.clients import eventually, raw
from tests.support.stalling_proxy import SCRIPTS, StallingProxy, error_command
from tests.system.late_writes.conftest import prompt_slot_renewals, proxied_cluster  # noqa: F401
from tests.system.late_writes.holder import LONG, MEDIUM, PATIENCE, SHORT, behind_proxies, holding
from tests.system.late_writes.targets import MovingSlot

USER = "shop:secret@"
PERMISSIONS = ("-@scripting", "-eval", "-pexpire")
OWN_WORDS = "ERR scripting is not part of this plan"
UNKNOWN_ERROR = "ERR backend 17 is busy"
# The lock type, the number of its servers, and how many of them refuse.
LAYOUTS = {"Lock": ("Lock", 1, 1), "RedLock": ("RedLock", 3, 3), "minority": ("RedLock", 3, 1)}


class ErrorProxy(StallingProxy):
    """Answers the commands in ``refused`` with ``error``, at most ``errors_left`` times."""

    refused = ()
    error = OWN_WORDS
    errors_left = float("inf")

    def _edit(self, client, argv):
        if argv[0] not in self.refused or self.errors_left == 0:
            return super()._edit(client, argv)
        self.errors_left -= 1
        return error_command(self.error)


def set_user(node, *rules):
    raw(node, "ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all", *rules)


@pytest.fixture
def hold(valkeys, engine_kind, clock, api):
    """Acquire a lock on servers that refuse scripts: by a rule of the user, or in another way."""
    with ExitStack() as stack:

        def hold(refusal, layout=LAYOUTS["Lock"], is_needed=True, **options):
            lock_type, total, refusing = layout
            nodes = list(valkeys)[:total]
            if refusal == "renamed":
                config = ("--rename-command", "EVAL", "HIDDEN")
                nodes[:refusing] = stack.enter_context(LocalNodes(refusing, config=config))
            servers = stack.enter_context(behind_proxies(nodes, total, ErrorProxy, USER))
            for proxy in servers.proxies:
                set_user(proxy.target)
            if refusal.startswith("-"):
                for node in nodes[:refusing]:
                    set_user(node, refusal)

            holder = stack.enter_context(holding(lock_type, servers, api, engine_kind, clock))
            holder.acquire(**options)
            if refusal == "own words":
                for proxy in servers.proxies[:refusing]:
                    proxy.refused = SCRIPTS
            if refusing < total and is_needed:
                holder.lose_last_server()  # each quorum now needs the server that refuses
            return holder

        yield hold


each_refusal = pytest.mark.parametrize("refusal", [*PERMISSIONS, "renamed", "own words"])
each_known_refusal = pytest.mark.parametrize("refusal", [*PERMISSIONS, "renamed"])
each_layout = pytest.mark.parametrize("layout", LAYOUTS.values(), ids=list(LAYOUTS))


def seconds_on_servers(holder):
    return holder.servers.seconds_left(holder.lock_type, holder.name)


def assert_is_renewed(holder):
    for _ in range(3):
        holder.settle()
        for node in holder.servers.nodes:
            holder.servers.ask(node, "EXPIRE", holder.name, SHORT // 3)
        holder.renew()
        assert seconds_on_servers(holder) > SHORT / 2
    assert holder.lease.held


def assert_can_extend_and_shorten(holder):
    for seconds in MEDIUM, SHORT, LONG:
        assert holder.do(lambda seconds=seconds: holder.lock.extend(seconds, replace_ttl=True))
        assert seconds * 0.8 < holder.lease.left() < seconds_on_servers(holder) <= seconds


def exact_writes(holder):
    """The commands that set the lease's TTL exactly: the fallback of a renewal, in any of its variants."""
    _, *scripts = EXTEND.variants
    marks = {b"IFEQ", *[variant[1] for variant in scripts]}
    commands = [argv for proxy in holder.servers.proxies for argv in proxy.commands]
    return [argv for argv in commands if marks.intersection(argv) and holder.lease.value in argv]


@each_refusal
@each_layout
def test_user_without_scripts_keeps_a_renewed_lock(hold, refusal, layout):
    assert_is_renewed(hold(refusal, layout, renew=True))


@each_known_refusal
@each_layout
def test_user_without_scripts_extends_and_shortens_without_a_cap(hold, refusal, layout, caplog):
    assert_can_extend_and_shorten(hold(refusal, layout))
    assert "is valid for only" not in caplog.text


@each_known_refusal
def test_shortening_that_a_minority_refuses_leaves_no_cap(hold, refusal):
    holder = hold(refusal, LAYOUTS["minority"], is_needed=False)
    for seconds in MEDIUM, SHORT, LONG:
        holder.extend(seconds, replace_ttl=True)
    holder.lose_last_server()
    assert_can_extend_and_shorten(holder)


def test_extension_reaches_a_minority_that_refuses_scripts(hold):
    holder = hold("-@scripting", LAYOUTS["minority"], is_needed=False)
    refusing, *others = holder.servers.nodes

    def is_extended():
        for node in others:
            raw(node, "CLIENT", "PAUSE", 100)  # the refusal arrives before the quorum
        holder.extend(LONG, replace_ttl=True)
        return raw(refusing, "TTL", holder.name) > MEDIUM

    eventually(is_extended, PATIENCE)


def test_lock_can_be_extended_on_a_server_that_refuses_scripts_in_its_own_words(hold):
    holder = hold("own words", renew=True)
    holder.renew()
    assert holder.do(lambda: holder.lock.extend(LONG))
    assert LONG < holder.lease.left() < seconds_on_servers(holder)


@pytest.mark.usefixtures("prompt_slot_renewals")
@pytest.mark.heavy
def test_renewal_in_a_migrating_slot_keeps_a_longer_extension(proxied_cluster, engine_kind, clock):  # noqa: F811
    with (
        closing(MovingSlot(*proxied_cluster, "{name}")) as servers,
        holding("ReentrantLock", servers, "threads", engine_kind, clock) as holder,
    ):
        holder.acquire(renew=True)
        holder.extend(LONG)
        holder.lease.renewal.renew_inline()  # as if it had become due just before the extension
        assert holder.lease.left() > LONG / 2


@pytest.mark.heavy
def test_write_at_the_target_of_a_migration_is_pending(proxied_cluster, engine_kind, clock, background):  # noqa: F811
    """A release that is queued behind it waits for that, or else it would report a loss."""
    with (
        closing(MovingSlot(*proxied_cluster, "{name}")) as servers,
        holding("Lock", servers, "threads", engine_kind, clock) as holder,
    ):
        holder.acquire()
        holder.extend(1)
        [target] = servers.stalling
        target.stall(holder.name)

        def is_pending_while_stalled():
            eventually(lambda: target.late, PATIENCE)
            is_pending = holder.lock._lock_engine.pending(holder.lease.value)
            target.reset_stalled()
            return is_pending

        checking = background.submit(is_pending_while_stalled)
        holder.extend(1)
        assert checking.result()


@pytest.mark.parametrize("rule", PERMISSIONS)
@pytest.mark.parametrize("renew", [True, False], ids=["renewed", "fixed"])
@pytest.mark.usefixtures("prompt_slot_renewals")
@pytest.mark.heavy
def test_user_without_scripts_keeps_a_lock_in_a_migrating_slot(
    proxied_cluster,  # noqa: F811
    engine_kind,
    clock,
    rule,
    renew,
):
    for node in proxied_cluster[0]:
        set_user(node, rule)
        raw(node, "SCRIPT", "FLUSH")
    with (
        closing(MovingSlot(*proxied_cluster, "{name}", USER)) as servers,
        holding("Lock", servers, "threads", engine_kind, clock) as holder,
    ):
        holder.acquire(renew=renew)
        (assert_is_renewed if renew else assert_can_extend_and_shorten)(holder)


def test_unanswered_extension_without_a_script_caps_the_lease(hold):
    holder = hold("-@scripting")
    for _ in range(2):  # the engine then knows that the server has the native command
        holder.do(holder.lock.reacquire)
    holder.stall(holder.lock.reacquire, "timeout", names=(b"SET",))
    holder.extend(LONG)
    holder.check_lease()
    assert holder.lease.left() <= SHORT


def test_reset_during_an_extension_without_a_script_does_not_rule_out_the_native_command(hold, clock):
    holder = hold("-@scripting", timeout=MEDIUM)
    for _ in range(3):  # the engine then knows that the server has the native command, and refuses the script
        holder.extend(1)
    clock(301)  # it tests again what the server has refused
    holder.stall(lambda: holder.lock.extend(1), "reset", names=(b"SET",))
    assert holder.do(lambda: holder.lock.extend(1))


def test_extension_without_a_script_sets_no_cap_if_only_a_minority_stalls(hold):
    holder = hold("-@scripting", LAYOUTS["RedLock"], renew=True)
    for _ in range(2):  # the engine then knows that the servers have the native command
        holder.extend(1)
    holder.settle()
    stalling = holder.servers.proxies[0]
    stalling.stall(holder.name, names=(b"SET",))
    eventually(lambda: holder.extend(1) or stalling.late, PATIENCE)
    stalling.reset_stalled()
    holder.extend(LONG)
    assert holder.lease.left() > LONG


def test_shortening_without_a_script_sets_no_cap_for_a_stalled_minority(hold):
    holder = hold("-@scripting", LAYOUTS["RedLock"])
    holder.extend(MEDIUM)
    holder.settle()
    stalling = holder.servers.proxies[0]
    stalling.stall(holder.name, names=SCRIPTS)
    with ThreadPoolExecutor(1) as pool:
        resetting = pool.submit(lambda: eventually(lambda: stalling.late) and stalling.reset_stalled())
        holder.do(holder.lock.reacquire)
        resetting.result()

    holder.extend(LONG)
    assert holder.lease.left() > LONG


def test_shortening_without_a_script_sets_no_cap_for_a_busy_minority(hold):
    holder = hold("-@scripting", LAYOUTS["RedLock"])
    for _ in range(2):  # the engine then knows that the servers have the native command
        holder.extend(MEDIUM)
    holder.settle()
    busy = holder.servers.proxies[0]
    busy.stall(holder.name, "BUSY Valkey is busy running a script", names=(b"SET",))
    holder.do(holder.lock.reacquire)
    assert busy.late

    holder.extend(LONG)
    assert holder.lease.left() > LONG


@pytest.mark.parametrize("write", ["first", "second"])
def test_shortening_without_a_script_that_stalls_on_a_minority_caps_the_lease(hold, write):
    holder = hold("-@scripting", LAYOUTS["RedLock"])
    for _ in range(2):  # the engine then knows that the servers have the native command
        holder.extend(MEDIUM)
    holder.settle()
    stalling = holder.servers.proxies[0]
    stalling.stall(holder.name if write == "first" else str(SHORT * 1000), names=(b"SET",))
    with ThreadPoolExecutor(1) as pool:
        resetting = pool.submit(lambda: eventually(lambda: stalling.late) and stalling.reset_stalled())
        holder.do(holder.lock.reacquire)
        resetting.result()

    holder.lose_last_server()
    holder.extend(LONG)
    stalling.deliver()
    assert holder.lease.left() <= seconds_on_servers(holder)


def test_unanswered_renewal_without_a_script_caps_the_lease(hold):
    holder = hold("-@scripting", renew=True)
    for _ in range(2):
        holder.renew()
    holder.stall_renewal("timeout", names=(b"SET",))
    holder.extend(LONG)
    holder.check_lease()
    assert holder.lease.left() <= SHORT


@pytest.mark.parametrize("write", ["renewal", "extension"])
def test_late_write_is_harmless_again_once_scripts_are_granted(hold, write):
    holder = hold("-@scripting", renew=True)
    holder.renew()
    holder.do(holder.lock.reacquire)
    assert exact_writes(holder)

    set_user(holder.servers.nodes[0])
    if write == "renewal":
        holder.stall_renewal("reset")
    else:
        holder.stall(lambda: holder.lock.extend(1), "reset")
    holder.extend(LONG)
    holder.check_lease()
    assert holder.lease.left() > LONG - MEDIUM


@pytest.mark.parametrize("errors", [1, float("inf")], ids=["passing", "lasting"])
# Until its script has run by EVALSHA, the watchdog takes a lasting unknown error for a refusal.
@pytest.mark.parametrize(("write", "earlier_writes"), [("renewal", 2), ("extension", 0), ("extension", 2)])
def test_unknown_error_of_a_proxy_causes_no_exact_write_and_no_cap(
    hold, clock, write, earlier_writes, errors
):
    holder = hold("none", renew=write == "renewal")
    [proxy] = holder.servers.proxies
    for _ in range(earlier_writes):
        if write == "renewal":
            holder.renew()
        else:
            holder.extend(1)

    holder.settle()
    proxy.error = UNKNOWN_ERROR
    proxy.errors_left = errors
    proxy.refused = (*SCRIPTS, b"SET")
    if write == "renewal":
        renewal = holder.lease.renewal
        clock(SHORT * 0.45)
        eventually(lambda: renewal.failed or renewal.renewed > earlier_writes, PATIENCE)
    else:
        with suppress(redbolt.NodesUnavailable):
            holder.do(lambda: holder.lock.extend(1))
    assert proxy.errors_left in (0, float("inf"))
    proxy.refused = ()

    holder.extend(LONG)
    assert holder.lease.left() > LONG - MEDIUM
    assert exact_writes(holder) == []


@pytest.mark.parametrize("lock_type", ["Lock", "ReentrantLock"])
def test_user_without_pttl_keeps_its_lock(hold, lock_type):
    holder = hold("-pttl", (lock_type, 1, 1), renew=True)
    assert_is_renewed(holder)
    assert_can_extend_and_shorten(holder)
    assert exact_writes(holder) == []
