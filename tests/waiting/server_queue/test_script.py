"""The usual ``join`` and ``leave`` of the queue's script, and each reason for using the general rules."""

import pytest
import redis

from redbolt._redis.command_definition import source_of
from tests.support.contenders import ENTRIES, TICKETS
from tests.support.monitor import Monitor

MAILBOX = "redbolt_mailbox:ab"
LATER = 9 * 10**15
PLACE = f"{MAILBOX} {LATER} 60000 "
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
"""Makes "%d" overflow as on a server where it has 32 bits."""


class Script:
    """Runs the script on a server, where somebody listens to `MAILBOX`."""

    def __init__(self, client):
        self.client = client
        self.source = source_of("queue")

    def run(self, *arguments):
        return self.client.eval(self.source, 3, "name", TICKETS, ENTRIES, *arguments)

    def join(self, ticket, arrival=""):
        """Returns the arrival."""
        return self.ask(ticket, arrival)[-1]

    def ask(self, ticket, arrival=""):
        """Join. Returns the words of the reply."""
        return self.run("join", ticket, arrival, f"{MAILBOX} %d 600 ", 60_000).split()

    def line_up(self, place=PLACE, turn=TURN):
        """The holder has deleted the key, and two wait. The place of "next" is the given one."""
        self.client.zadd(TICKETS, {"holder": 1, "next": 2, "last": 3})
        self.client.hset(ENTRIES, mapping={"holder": PLACE, "next": place, "last": PLACE, "turn": turn})

    def now(self):
        seconds, micros = self.client.time()
        return seconds * 10**6 + micros

    def set_life(self, life_ms):
        for key in (TICKETS, ENTRIES):
            self.client.pexpire(key, life_ms)

    def lives_ms(self):
        return [self.client.pttl(key) for key in (TICKETS, ENTRIES)]


@pytest.fixture
def script(nodes):
    with redis.Redis.from_url(nodes[0].url, protocol=2) as client, client.pubsub() as listener:
        listener.subscribe(MAILBOX)
        assert listener.get_message(timeout=10)
        yield Script(client)


def commands_of(monitor):
    return " ".join(words[0][1:] for words in monitor.seen() if words[0].startswith("."))


def test_the_usual_leave_reserves_the_lock_with_few_commands(script, nodes):
    script.line_up()
    before = script.now()

    with Monitor(nodes[0]) as monitor:
        assert script.run("leave", "holder") == 1
        assert commands_of(monitor) == "ZREM HDEL ZRANGE TIME HGET HGET SET PUBLISH HSET"

    remaining, since, ends, served = script.client.hget(ENTRIES, "turn").split()
    assert (remaining, since, served) == (b"4", b"1", b"next")
    assert before <= int(ends) - 60_000_000 <= script.now()
    assert script.client.get("name") == b"next"


@pytest.mark.parametrize(
    ("place", "turn", "value"),
    [
        pytest.param(f"{MAILBOX} {10**15} 60000 ", TURN, b"last", id="lapsed place"),
        pytest.param(f"redbolt_mailbox:cd {LATER} 60000 ", TURN, b"last", id="nobody listens"),
        pytest.param(f"{MAILBOX} {LATER} 0 ", TURN, None, id="no reservation"),
        pytest.param(f"{MAILBOX} {LATER} 60000 s", TURN, None, id="no permit"),
        pytest.param(PLACE, "0 1 2 holder", None, id="free turn"),
        pytest.param(PLACE, f"5 1 {LATER} next", None, id="turn has begun"),
    ],
)
def test_an_unusual_leave_reserves_nothing_for_the_next(script, place, turn, value):
    script.line_up(place, turn)

    assert script.run("leave", "holder") == 1
    assert script.client.get("name") == value


def test_a_leave_spares_the_key_of_another_client(script):
    script.line_up()
    script.client.set("name", "other")

    assert script.run("leave", "holder") == 1
    assert script.client.get("name") == b"other"


def test_the_usual_join_takes_a_place_with_few_commands(script, nodes):
    script.line_up()
    script.set_life(90_000)
    script.client.set("name", "other", px=60_000)
    script.join("earlier")
    before = script.now()

    with Monitor(nodes[0]) as monitor:
        arrival = int(script.join("new", "?"))
        assert commands_of(monitor) == "PTTL PTTL TIME ZADD HSET"

    assert before <= arrival <= script.now()
    assert script.client.hget(ENTRIES, "new").decode() == f"{MAILBOX} {arrival + 60_000_000} 600 "


@pytest.mark.parametrize("ttl_ms", [500, 600, 800])
def test_a_newcomer_looks_again_when_the_key_expires(script, ttl_ms):
    script.line_up()
    script.set_life(90_000)
    # Within one script the key cannot expire, however slow the machine is.
    script.source = b"redis.call('set', KEYS[1], 'other', 'PX', %d)\n%b" % (ttl_ms, script.source)
    before = script.now()

    word, pause, _ = script.ask("new")
    assert word == b"behind"
    assert ttl_ms * 1000 - (script.now() - before) - 1000 <= int(pause) <= ttl_ms * 1000


def test_a_newcomer_at_a_free_lock_has_the_first_served(script):
    script.line_up(turn="5 1 2 earlier")
    script.set_life(90_000)

    assert script.ask("new", "?")[0] == b"behind"
    assert script.client.get("name") == b"holder"


def test_a_join_that_is_sent_again_is_not_behind_itself(script):
    script.client.set("name", "other", px=60_000)

    assert [script.ask("first")[0] for _ in range(2)] == [b"watch", b"watch"]


def test_times_are_whole_where_a_format_has_32_bits(script):
    script.source = NARROW_FORMAT + script.source
    script.line_up()
    script.set_life(90_000)
    before = script.now()

    script.run("leave", "holder")
    arrival = int(script.join("new"))

    ends = int(script.client.hget(ENTRIES, "turn").split()[2])
    assert before <= ends - 60_000_000 <= arrival <= script.now()
    assert script.client.hget(ENTRIES, "new").decode() == f"{MAILBOX} {arrival + 60_000_000} 600 "


def test_a_confirmation_renews_the_expiry(script):
    script.client.set("name", "other", px=60_000)
    arrival = script.join("first")
    script.set_life(90_000)

    script.join("first", arrival)
    assert min(script.lives_ms()) > 90_000


def test_a_newcomer_renews_an_expiry_that_is_near(script):
    script.line_up()
    script.set_life(30_000)
    script.client.set("name", "other", px=60_000)

    script.join("new")
    assert min(script.lives_ms()) > 90_000


@pytest.mark.parametrize("evicted", [TICKETS, ENTRIES], ids=["tickets", "places"])
def test_a_key_that_was_evicted_gets_an_expiry_again(script, evicted):
    script.line_up()
    script.set_life(90_000)
    script.client.set("name", "other", px=60_000)
    script.client.delete(evicted)

    script.join("new")
    assert min(script.lives_ms()) > 60_000
