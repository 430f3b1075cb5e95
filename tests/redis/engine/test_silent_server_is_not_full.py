"""The pure engine assumes a connection limit only if a new connection fails while another one works."""

import redbolt
from redbolt._redis.pure.connection import Connection


def test_a_connection_that_has_timed_out_does_not_count_as_working(valkey, monkeypatch):
    answered = []
    note_first_reply = Connection._note_first_reply
    monkeypatch.setattr(
        Connection,
        "_note_first_reply",
        lambda self, reply: answered.append(self) or note_first_reply(self, reply),
    )
    with redbolt.Lock(valkey.url, "name", 600, engine="pure"):
        node = answered[0].node
        assert node.has_working_socket()

        for connection in answered:
            connection.require_health_check()  # as the engine does when a reply is overdue
        assert not node.has_working_socket()
