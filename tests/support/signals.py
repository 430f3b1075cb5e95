"""An exception that stands for Ctrl-C, and a signal handler that raises it."""


class Interrupted(BaseException):
    """Replaces KeyboardInterrupt, which would end the test run if no test caught it."""


def interrupt(*_: object) -> None:
    raise Interrupted
