"""The order in which the pure engine announces the result of a lookup."""

import socket

from redbolt._redis.clients.node import Node
from redbolt._redis.pure.resolve import Lookup, Resolver


def lookup_result(address):
    look_up = Lookup()
    look_up.addresses = [(socket.AF_INET, (address, 1))]
    return look_up


def test_pool_is_notified_of_an_address_change_before_callers_can_use_it():
    old, new = lookup_result("127.0.0.1"), lookup_result("127.0.0.2")
    was_usable = []
    resolver = Resolver(Node("localhost", 1), lambda: was_usable.append(new.done), lambda: None)
    resolver._finish(old)
    was_usable.clear()

    resolver._finish(new)

    assert was_usable == [False, True]
