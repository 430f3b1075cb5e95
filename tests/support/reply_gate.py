"""Proxies that forward a reply only after a bystander in the client's process has run.

A client that blocks its whole thread while it waits for a reply therefore never gets that reply.
"""

from tests.support.proxy import FaultProxy

__all__ = ["GatedProxy", "ReplyGate"]


class ReplyGate:
    """Holds the replies of one or more proxies. It is open at first.

    Attributes:
        held: the number of replies that have waited for the bystander.
    """

    def __init__(self):
        self.held = 0
        self._wait_for_bystander = None

    def hold_until(self, wait_for_bystander):
        """From now on, call this function before each reply. Several threads may call it at once."""
        self._wait_for_bystander = wait_for_bystander

    def open(self):
        self._wait_for_bystander = None

    def wait(self):
        if wait_for_bystander := self._wait_for_bystander:
            self.held += 1
            wait_for_bystander()


class GatedProxy(FaultProxy):
    """A proxy whose replies wait at a `ReplyGate`.

    Args:
        handshake_end: if given, each connection's replies pass freely up to the first with these bytes.
    """

    def __init__(self, upstream, gate, handshake_end=None):
        self._gate = gate
        self._handshake_end = handshake_end
        self._past_handshake = set()
        self._exempt = set()
        super().__init__(upstream)

    def exempt_open_connections(self):
        """Never hold the replies of the connections that are open now."""
        self._call(lambda: self._exempt.update(self._links))

    def _take_reply(self, link, command, reply):
        if self._handshake_end and link not in self._past_handshake:
            if self._handshake_end in reply:
                self._past_handshake.add(link)
        elif link not in self._exempt:
            self._gate.wait()
        super()._take_reply(link, command, reply)
