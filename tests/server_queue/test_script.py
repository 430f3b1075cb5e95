"""The usual ``join`` and ``leave`` of the queue's script, and each reason for using the general rules."""

import pytest
import redis

from redbolt._redis.command import source_of
from tests.support.monitor import Monitor
from tests.support.rivals import SLEEPERS, TICKETS

MAILBOX = "redbolt_mailbox:ab"
LATER = 9 * 10**15
PLACE = f"{MAILBOX} {LATER} 60000 "
TURN = "5 1 2 holder"


class Script:
    """Runs the script on a server, where somebody listens to `MAILBOX`."""

    def __init__(self, client):
        self.client = client

    def run(self, *arguments):
        return self.client.eval(source_of("queue"), 3, "name", TICKETS, SLEEPERS, *arguments)

    def join(self, ticket, arrival=""):
        """Returns the arrival."""
        return self.run("join", ticket, arrival, f"{MAILBOX} 60000 600 ", 0, 60_000).split()[-1]

    def line_up(self, place=PLACE, turn=TURN):
        """The holder has deleted the key, and two wait. The place of "next" is the given one."""
        self.client.zadd(TICKETS, {"holder": 1, "next": 2, "last": 3})
        self.client.hset(SLEEPERS, mapping={"holder": PLACE, "next": place, "last": PLACE, "turn": turn})

    def now(self):
        seconds, micros = self.client.time()
        return seconds * 10**6 + micros

    def set_life(self, life_ms):
        for key in (TICKETS, SLEEPERS):
            self.client.pexpire(key, life_ms)

    def lives_ms(self):
        return [self.client.pttl(key) for key in (TICKETS, SLEEPERS)]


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

    remaining, since, ends, served = script.client.hget(SLEEPERS, "turn").split()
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
    before = script.now()

    with Monitor(nodes[0]) as monitor:
        arrival = int(script.join("new", "?"))
        assert commands_of(monitor) == "PTTL TIME PTTL ZADD HSET ZRANK"

    assert before <= arrival <= script.now()
    assert script.client.hget(SLEEPERS, "new").decode() == f"{MAILBOX} {arrival + 60_000_000} 600 "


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


@pytest.mark.parametrize("evicted", [TICKETS, SLEEPERS], ids=["tickets", "places"])
def test_a_key_that_was_evicted_gets_an_expiry_again(script, evicted):
    script.line_up()
    script.set_life(90_000)
    script.client.set("name", "other", px=60_000)
    script.client.delete(evicted)

    script.join("new")
    assert min(script.lives_ms()) > 60_000
