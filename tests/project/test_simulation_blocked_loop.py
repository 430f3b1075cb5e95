"""The simulation with an event loop that is blocked, and with callers that never wait."""

from tests.simulation import play_blocked_loop


def test_nobody_enters_without_a_valid_lease():
    seen = play_blocked_loop(8).seen
    assert seen["blocked beyond a lease"]
    assert seen["grants without waiting"]
