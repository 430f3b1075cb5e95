"""The simulation with an event loop that is blocked, and with callers that never wait."""

from tests.simulation import play_blocked_loop


def test_nobody_enters_without_a_valid_lease():
    seen = play_blocked_loop(8).seen
    assert seen["blocked beyond a lease"]
    assert seen["grants without waiting"]


def test_a_server_that_is_stopped_for_longer_than_the_lease_may_keep_a_token():
    assert play_blocked_loop(1357).seen["writes past their undo"]
