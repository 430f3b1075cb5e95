"""Records Python calls, so that tests keep a path fast without measuring time."""

import sys
from contextlib import contextmanager


@contextmanager
def python_calls(package="redbolt"):
    """The names of the functions of a package that this thread enters or resumes in the block."""
    names = []

    def record(frame, event, argument):
        if event == "call" and frame.f_globals.get("__name__", "").startswith(package):
            names.append(frame.f_code.co_qualname)

    before = sys.getprofile()
    sys.setprofile(record)
    try:
        yield names
    finally:
        sys.setprofile(before)
