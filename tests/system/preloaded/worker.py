"""A worker that creates the objects of one row, monkey-patches, and then serves several requests at once."""

import contextlib
import faulthandler
import importlib
import io
import logging
import os
import socket
import sys
import traceback
import warnings

import redis._parsers.hiredis

from tests.support.programs import main
from tests.support.programs.concurrent_callers import HEARTBEAT_ADVICE
from tests.support.programs.greenlets import PATCHES
from tests.system.preloaded.section import CALLERS, Section
from tests.system.preloaded.table import ROWS, TIMEOUT, WARM_UP


def continue_in_child(channel):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about a fork with threads, which gunicorn does
        child = os.fork()
    if child:
        os.close(channel)
        _, status = os.waitpid(child, 0)
        sys.exit(os.waitstatus_to_exitcode(status))


def report_unless_thread_ends(unraisable):
    """`threading` raises a ``KeyError`` when any thread ends that has started before the patch."""
    frames = traceback.extract_tb(unraisable.exc_traceback)
    if unraisable.exc_type is not KeyError or frames[-1].name != "_delete":
        sys.__unraisablehook__(unraisable)


def patch(library):
    with warnings.catch_warnings(), contextlib.redirect_stderr(io.StringIO()):
        warnings.simplefilter("ignore")  # patching warns about modules that are already imported
        exec(PATCHES[library])
    return importlib.import_module(library)


def stand_by(channel, section):
    """Answer each byte from the test, until all calls have ended."""
    with socket.socket(fileno=channel) as connection:
        connection.settimeout(0.01)
        while section.ended < CALLERS:
            with contextlib.suppress(TimeoutError):
                connection.sendall(connection.recv(1))
                section.replies += 1


def serve(label, address, name, library, is_used, is_forked, lacks_poll, channel):
    """Return how many callers got into the section, and how many were inside at once."""
    logging.getLogger("redbolt").addFilter(lambda record: HEARTBEAT_ADVICE not in record.getMessage())
    (row,) = (row for row in ROWS if row.label == label)
    section = Section(outlasts_others=row.refuses)
    call = row.create(address, name, section)
    if is_used:
        call(WARM_UP)
    if is_forked:
        continue_in_child(channel)
    elif is_used:
        sys.unraisablehook = report_unless_thread_ends  # kazoo's threads end at the exit

    greenlets = patch(library)
    if lacks_poll:
        redis._parsers.hiredis._HAS_POLL = False
    if row.after_patch:
        row.after_patch()
    print("patched", flush=True)
    sys.stdin.readline()

    def request():
        section.begun += 1
        try:
            call("17")
        except Exception:
            traceback.print_exc()
        finally:
            section.ended += 1

    faulthandler.dump_traceback_later(1.5 * TIMEOUT, exit=True)  # shows where a worker is blocked
    section.is_contended = True
    for _ in range(CALLERS):
        greenlets.spawn(request)
    stand_by(channel, section)
    faulthandler.cancel_dump_traceback_later()
    return {"entries": section.entries, "most_inside": section.most_inside}


if __name__ == "__main__":
    main(globals())
