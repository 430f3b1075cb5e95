"""An ending thread of the library leaves no reference to its main greenlet, and a fork waits for it."""

import json
import sys

import pytest

from tests.long.process.test_greenlets import each_library, require
from tests.support.programs import finish, program

pytestmark = [pytest.mark.slow, pytest.mark.gate(whole=True)]


@each_library
@pytest.mark.parametrize("freezes", [True, False], ids=["gc.freeze", "plain"])
def test_error_that_outlives_a_thread_does_not_refer_to_its_greenlet(library, freezes, valkey):
    require(library)
    arguments = {"library": library, "url": valkey.url, "freezes": freezes}
    # With this allocator, any use of a freed object crashes. Importing eventlet gives a warning.
    environment = {"PYTHONMALLOC": "debug", "PYTHONWARNINGS": "ignore"}
    with program("greenlet_thread_ends", "keep_error", environment=environment, **arguments) as child:
        assert json.loads(finish(child)) == "survived"


def test_exit_handler_does_not_refer_to_the_greenlet_of_a_thread_that_may_end():
    require("gevent")
    with program("greenlet_thread_ends", "inspect_ending_thread") as child:
        assert json.loads(finish(child)) == 0


def fork_beside_thread(state):
    if sys.platform != "linux":
        pytest.skip("only Linux shows when a thread is gone")
    require("gevent")
    with program("greenlet_thread_ends", "fork_beside_thread", state=state) as child:
        return json.loads(finish(child))


def test_fork_waits_for_a_thread_that_may_hold_the_mutex_of_greenlet():
    assert fork_beside_thread("ending") == {"waited": True, "exists": False}


def test_fork_does_not_wait_for_a_working_thread():
    assert fork_beside_thread("working") == {"waited": False, "exists": True}


def test_fork_gives_up_on_a_thread_that_never_finishes_ending():
    assert fork_beside_thread("stuck")["exists"]
