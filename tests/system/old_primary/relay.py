"""The network path to a server that hangs at a chosen moment, and loses nothing."""

import selectors
import socket
import threading
from pathlib import Path

from tests.support.clients import eventually
from tests.support.proxy import FaultProxy

_SYN_SENT = "02"


class Relay(FaultProxy):
    """A proxy that can hang on a request or a connect.

    Attributes:
        received: all that clients have sent, whether it was forwarded or not.
    """

    def __init__(self, upstream):
        self.received = bytearray()
        self._trigger = None
        self._hung_directions = ()
        self._is_triggered = threading.Event()
        self._backlog_filler = None
        super().__init__(upstream)

    def hang_on(self, trigger, directions=("up", "down")):
        """Hang as soon as a client sends these bytes, by default before the server gets them."""
        self._hung_directions = directions
        self._trigger = trigger

    def await_hang(self):
        eventually(self._is_triggered.is_set, 10, f"a client has sent {self._trigger!r}")

    def hang_connects(self):
        """Hang, and leave new connects unanswered by filling the listener's backlog."""

        def stop_accepting():
            self._selector.unregister(self._listener)
            self._listener.listen(0)
            self._backlog_filler = socket.create_connection((self.host, self.port))

        self.hold()
        self._call(stop_accepting)

    def await_connect(self):
        def is_connecting():
            sockets = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
            return any(each[2].endswith(f":{self.port:04X}") and each[3] == _SYN_SENT for each in sockets)

        eventually(is_connecting, 10, "a client waits for its connect")

    def resume(self):
        """Deliver all that was held back."""

        def accept_again():
            self._trigger = None
            if self._backlog_filler is not None:
                self._backlog_filler.close()
                self._backlog_filler = None
                self._listener.listen(128)
                self._selector.register(self._listener, selectors.EVENT_READ, self._connect)

        self._call(accept_again)
        self.clear_faults()

    def _add(self, link, flow, item, delay=0.0):
        if flow is link.up and isinstance(item, bytes):
            self.received += item
            if self._trigger is not None and self._trigger in item:
                self._held.update(self._hung_directions)
                self._is_triggered.set()
        super()._add(link, flow, item, delay)
