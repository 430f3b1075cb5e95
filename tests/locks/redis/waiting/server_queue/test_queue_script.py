"""The fast paths for ``join`` and ``leave`` in the queue script, and each reason to take the general path."""

import pytest
import redis

from redbolt._redis.protocol.command_definition import source_of
from tests.support.contenders import ENTRIES, TICKETS
from tests.support.monitor import Monitor

CHANNEL = "redbolt_mailbox:ab"
FAR_FUTURE = 9 * 10**15
ENTRY = f"{CHANNEL} 0{FAR_FUTURE} 60000 "
TURN = "5 1 2 holder"
NARROW_FORMAT = b"""
local wide = string
local string = {match = wide.match, find = wide.find, sub = wide.sub, gsub = wide.gsub}
function string.format(form, ...)
  local values = {...}
  for i, value in ipairs(values) do
    if type(value) == 'number' and value >= 2^31 and form ~= '%.0f' then values[i] = -2^31 end
  end
  return wide.format(form, unpack(values))
end
"""
"""A Lua prelude that makes "%d" in string.format overflow at 32 bits, as it does on some servers."""


class Script:
    """Runs the queue script on a server where a client is subscribed to `CHANNEL`."""

    def __init__(self, client):
        self.client = client
        self.source = source_of("queue")

    def run(self, *arguments):
        return self.client.eval(self.source, 3, "name", TICKETS, ENTRIES, *arguments)

    def join(self, ticket, arrival=""):
        """Join the queue, and return the arrival time."""
        return self.join_reply(ticket, arrival)[-1]

    def join_reply(self, ticket, arrival=""):
        """Join the queue, and return the fields of the reply."""
        return self.run("join", ticket, arrival, f"{CHANNEL} %d 600 ", 60_000).split()

    def fill_queue(self, entry=ENTRY, turn=TURN):
        """Queue two waiters behind a holder that has deleted the key. ``entry`` belongs to "next"."""
        self.client.zadd(TICKETS, {"holder": 1, "next": 2, "last": 3})
        self.client.hset(ENTRIES, mapping={"holder": ENTRY, "next": entry, "last": ENTRY, "turn": turn})

    def now(self):
        seconds, micros = self.client.time()
        return seconds * 10**6 + micros

    def set_ttl(self, ttl_ms):
        for key in (TICKETS, ENTRIES):
            self.client.pexpire(key, ttl_ms)

    def ttls_ms(self):
        return [self.client.pttl(key) for key in (TICKETS, ENTRIES)]


@pytest.fixture
def script(nodes):
    with redis.Redis.from_url(nodes[0].url, protocol=2) as client, client.pubsub() as listener:
        listener.subscribe(CHANNEL)
        assert listener.get_message(timeout=10)
        yield Script(client)


def commands_of(monitor):
    return " ".join(argv[0][1:] for argv in monitor.seen() if argv[0].startswith("."))


def test_fast_path_leave_reserves_the_lock_with_few_commands(script, nodes):
    script.fill_queue()
    before = script.now()

    with Monitor(nodes[0]) as monitor:
        assert script.run("leave", "holder") == 1
        assert commands_of(monitor) == "ZREM HDEL ZRANGE TIME HGET HGET SET PUBLISH HSET HGET"

    remaining, since, ends, served = script.client.hget(ENTRIES, "turn").split()
    assert (remaining, since, served) == (b"4", b"1", b"next")
    assert before <= int(ends) - 60_000_000 <= script.now()
    assert script.client.get("name") == b"next"


@pytest.mark.parametrize(
    ("entry", "turn", "value"),
    [
        pytest.param(f"{CHANNEL} {10**15} 60000 ", TURN, b"last", id="lapsed place"),
        pytest.param(f"redbolt_mailbox:cd {FAR_FUTURE} 60000 ", TURN, b"last", id="nobody listens"),
        pytest.param(f"{CHANNEL} {FAR_FUTURE} 0 ", TURN, None, id="no reservation"),
        pytest.param(f"{CHANNEL} {FAR_FUTURE} 60000 s", TURN, None, id="no permit"),
        pytest.param(ENTRY, "0 1 2 holder", None, id="free turn"),
        pytest.param(ENTRY, f"5 1 {FAR_FUTURE} next", None, id="turn has begun"),
    ],
)
def test_leave_makes_no_reservation_for_an_ineligible_next_waiter(script, entry, turn, value):
    script.fill_queue(entry, turn)

    assert script.run("leave", "holder") == 1
    assert script.client.get("name") == value


def test_leave_does_not_overwrite_another_clients_key(script):
    script.fill_queue()
    script.client.set("name", "other")

    assert script.run("leave", "holder") == 1
    assert script.client.get("name") == b"other"


def test_fast_path_join_adds_a_queue_entry_with_few_commands(script, nodes):
    script.fill_queue()
    script.set_ttl(90_000)
    script.client.set("name", "other", px=60_000)
    script.join("earlier")
    before = script.now()

    with Monitor(nodes[0]) as monitor:
        arrival = int(script.join("new", "?"))
        assert commands_of(monitor) == "PTTL PTTL TIME ZADD HSET"

    assert before <= arrival <= script.now()
    assert script.client.hget(ENTRIES, "new").decode() == f"{CHANNEL} {arrival + 60_000_000} 600 "


@pytest.mark.parametrize("ttl_ms", [500, 600, 800])
def test_new_waiter_is_told_to_check_again_when_the_key_expires(script, ttl_ms):
    script.fill_queue()
    script.set_ttl(90_000)
    # Set the key inside the script, so that it cannot expire before the join on a slow machine.
    script.source = b"redis.call('set', KEYS[1], 'other', 'PX', %d)\n%b" % (ttl_ms, script.source)
    before = script.now()

    status, delay_us, _ = script.join_reply("new")
    assert status == b"behind"
    assert ttl_ms * 1000 - (script.now() - before) - 1000 <= int(delay_us) <= ttl_ms * 1000


def test_join_reserves_a_free_lock_for_the_first_ticket(script):
    script.fill_queue(turn="5 1 2 earlier")
    script.set_ttl(90_000)

    assert script.join_reply("new", "?")[0] == b"behind"
    assert script.client.get("name") == b"holder"


def test_retried_join_keeps_the_ticket_first_in_the_queue(script):
    script.client.set("name", "other", px=60_000)

    assert [script.join_reply("first")[0] for _ in range(2)] == [b"watch", b"watch"]


def test_timestamps_do_not_overflow_if_lua_formats_32_bit_integers(script):
    script.source = NARROW_FORMAT + script.source
    script.fill_queue()
    script.set_ttl(90_000)
    before = script.now()

    script.run("leave", "holder")
    arrival = int(script.join("new"))

    ends = int(script.client.hget(ENTRIES, "turn").split()[2])
    assert before <= ends - 60_000_000 <= arrival <= script.now()
    assert script.client.hget(ENTRIES, "new").decode() == f"{CHANNEL} {arrival + 60_000_000} 600 "


def test_confirming_an_entry_renews_the_ttl_of_the_queue_keys(script):
    script.client.set("name", "other", px=60_000)
    arrival = script.join("first")
    script.set_ttl(90_000)

    script.join("first", arrival)
    assert min(script.ttls_ms()) > 90_000


def test_join_renews_the_queue_keys_if_they_expire_soon(script):
    script.fill_queue()
    script.set_ttl(30_000)
    script.client.set("name", "other", px=60_000)

    script.join("new")
    assert min(script.ttls_ms()) > 90_000


@pytest.mark.parametrize("evicted", [TICKETS, ENTRIES], ids=["tickets", "places"])
def test_join_recreates_an_evicted_queue_key_with_a_ttl(script, evicted):
    script.fill_queue()
    script.set_ttl(90_000)
    script.client.set("name", "other", px=60_000)
    script.client.delete(evicted)

    script.join("new")
    assert min(script.ttls_ms()) > 60_000
