"""The `lock_losses` fixture cannot revoke an SQL lock, so it ignores it."""

import pytest

import redbolt
import redbolt.sql

pytest_plugins = ["redbolt.pytest_plugin"]
pytestmark = [pytest.mark.optional, pytest.mark.gate]


def test_lock_losses_checks_only_the_redis_lock_beside_an_sql_lock(lock_losses, postgresql, valkey):
    class Order:
        def save(self):
            """Write into a database."""

    def pay():
        with redbolt.sql.Lock(postgresql.url, "lock:order"):
            Order().save()

    def pay_and_ship():
        pay()
        with redbolt.Lock(valkey.url, "lock:parcel"):
            Order().save()

    with pytest.raises(AssertionError, match="no line of code ran while a lock was held"):
        lock_losses(pay, writes=[(Order, "save")])
    with pytest.raises(AssertionError, match="wrote without the lock"):
        lock_losses(pay_and_ship, writes=[(Order, "save")])
    redbolt.close()
