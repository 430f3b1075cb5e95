"""Proxies that behave like the devices and services between a client and its server."""

from contextlib import suppress

from tests.support.proxy import FaultProxy

_SUBSCRIPTION = b"*5\r\n$6\r\nCLIENT\r\n$19\r\nMAINT_NOTIFICATIONS"


class BlackholeProxy(FaultProxy):
    def __init__(self, upstream):
        self._blackholed_links = []
        super().__init__(upstream)

    def blackhole_open_connections(self):
        """Drop all traffic on the open connections. New connections work.

        Restoring the network resets the connections that have lost data.
        """
        self._call(lambda: self._blackholed_links.extend(self._links))

    def restore_all(self):
        """Restore the network, and also reset idle connections: a client without a timeout would hang."""
        for link in self._blackholed_links:
            link.lossy = True
        self.clear_faults()

    def _add(self, link, flow, item, delay=0.0):
        if link in self._blackholed_links:
            link.lossy = True
        else:
            super()._add(link, flow, item, delay)


class MaintenanceProxy(FaultProxy):
    """Accepts redis-py's request for maintenance notifications, as Redis Cloud does."""

    def __init__(self, upstream):
        self._subscribers = []
        super().__init__(upstream)

    def begin_maintenance(self):
        """Notify the subscribers, and delay all commands until the network is restored."""
        self.hold("up")

        def announce():
            for link in self._subscribers:
                self._add(link, link.down, b">3\r\n+MIGRATING\r\n:1\r\n:10\r\n")

        self._call(announce)

    def _add(self, link, flow, item, delay=0.0):
        if flow is link.up and isinstance(item, bytes) and _SUBSCRIPTION in item:
            self._subscribers.append(link)
        super()._add(link, flow, item, delay)

    def _take_reply(self, link, command, reply):
        super()._take_reply(link, command, b"+OK\r\n" if b"MAINT_NOTIFICATIONS" in reply else reply)


class ConnectionLimitProxy(FaultProxy):
    def __init__(self, upstream):
        self._refusal = None
        self._waiting = []
        super().__init__(upstream)

    def reject_new_connections(self, refusal):
        """Serve no further connection. A new one gets the bytes of ``refusal``, or is left "waiting"."""
        self._refusal = refusal

    def close(self):
        super().close()
        for connection in self._waiting:
            connection.close()

    def _connect(self):
        if self._refusal is None:
            super()._connect()
            return
        connection, _ = self._listener.accept()
        if self._refusal == "waiting":
            self._waiting.append(connection)
            return
        with connection, suppress(OSError):
            connection.sendall(self._refusal)
