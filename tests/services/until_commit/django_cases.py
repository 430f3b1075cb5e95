"""Tests that need Django's global settings, and so their own process. test_django.py runs them."""

import enum
import gc
import itertools
import os
import pickle
import threading
import unittest
from contextlib import suppress
from unittest.mock import patch

import django
import pytest
from django.conf import settings
from django.core.handlers.base import BaseHandler
from django.db import DatabaseError, InterfaceError, OperationalError, connection, connections, transaction
from django.db.transaction import TransactionManagementError, atomic
from django.test import RequestFactory, TestCase
from django.utils.decorators import method_decorator
from django.views import View

import redbolt
from redbolt._base import clock
from redbolt._base.log import warn_once
from redbolt.django import hold_until_commit
from tests.services.until_commit.settings import django_database
from tests.support.clients import eventually, raw

URL = os.environ["SHOP_LOCKS"]
OFFSETS_NS = itertools.count(101 * 10**9, 101 * 10**9)  # increasing, since the clock must not go back
settings.configure(
    DATABASES={
        "default": django_database(os.environ["SHOP_DATABASE"]),
        "other": django_database("sqlite3:///:memory:"),
    },
    USE_TZ=True,
)
django.setup()


def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]


def orders():
    return sql("SELECT count(*) FROM orders")


def is_locked(name="item"):
    return bool(raw(URL, "EXISTS", name))


def buy(name="item", **options):
    lease = hold_until_commit(redbolt.Lock(URL, name, **options))
    sql("INSERT INTO orders VALUES (1)")
    return lease


def lose_connection():
    """Close the connection as its driver does after a network error."""
    driver = connection.connection
    (driver._force_close if connection.vendor == "mysql" else driver.close)()


def setUpModule():
    sql("CREATE TABLE orders (id int)")


class CommonCases:
    """These cases behave the same in production and inside a TestCase."""

    def setUp(self):
        sql("DELETE FROM orders")
        warn_once.cache_clear()

    def test_commit_releases_without_a_warning(self):
        with self.assertNoLogs("redbolt"), atomic():
            lease = buy()
            assert buy() is lease
            assert is_locked()
        assert (orders(), is_locked(), lease.held) == (2, False, False)

    def test_rollback_releases_the_lock(self):
        with atomic():
            buy()
            transaction.set_rollback(True)
        assert (orders(), is_locked()) == (0, False)

    def test_savepoints_keep_the_lock(self):
        with atomic():
            with suppress(KeyError), atomic():
                buy()
                raise KeyError
            with atomic():
                buy("other")
            transaction.savepoint_rollback(transaction.savepoint())
            assert is_locked()
            assert is_locked("other")
        assert (orders(), is_locked(), is_locked("other")) == (1, False, False)

    def test_outermost_atomic_block_without_a_savepoint_releases_the_lock(self):
        with atomic(savepoint=False):
            with atomic():
                buy()
            assert is_locked()
        assert not is_locked()

    def test_mocks_of_the_manual_let_the_transaction_commit(self):
        with (
            patch.object(redbolt.Lock, "acquire", return_value=True),
            patch.object(redbolt.Lock, "release"),
            patch.object(redbolt.Lock, "held", True),
            atomic(),
        ):
            assert buy() is None
        assert orders() == 1

    def test_lost_lease_rolls_back(self):
        with pytest.raises(redbolt.LockLost, match="before the commit") as caught, atomic():
            buy(timeout=100)
            buy("other", timeout=1000)
            transaction.on_commit(self.fail)
            clock.set_offset_ns(next(OFFSETS_NS))
        assert (orders(), is_locked("other")) == (0, False)
        assert isinstance(caught.value, DatabaseError)
        copy = pickle.loads(pickle.dumps(caught.value))
        assert (type(copy), copy.lock_name, str(copy)) == (redbolt.LockLost, "item", str(caught.value))
        eventually(lambda: not is_locked())

    def test_plain_with_block_in_atomic_warns_and_suggests_hold_until_commit(self):
        # The check for an open transaction runs once per thread name and call site, so use a new name.
        threading.current_thread().name = self.id()
        with self.assertLogs("redbolt") as logs, atomic(), redbolt.Lock(URL, "item"):
            pass
        assert "hold_until_commit" in logs.output[0]


class InTestCase(CommonCases, TestCase):
    def _fixture_teardown(self):
        super()._fixture_teardown()
        assert not is_locked()

    def test_lock_taken_outside_atomic_is_held_until_the_test_ends(self):
        buy()
        with atomic():
            buy("other")
        assert (is_locked(), is_locked("other")) == (True, False)


class InProduction(CommonCases, unittest.TestCase):
    def tearDown(self):
        assert not is_locked()
        assert not {"commit", "rollback", "close", "_redbolt_locks"} & vars(connections["default"]).keys()

    def test_call_outside_a_transaction_raises(self):
        with pytest.raises(TransactionManagementError):
            buy()

    def test_release_is_after_the_commit_and_before_the_callbacks(self):
        seen = []
        commit = connection._commit
        with (
            patch.object(connections["default"], "_commit", lambda: seen.append(commit() or is_locked())),
            atomic(),
        ):
            transaction.on_commit(lambda: seen.append(is_locked()))
            buy()
        assert seen == [True, False]

    def test_failed_commit_rolls_back_and_releases(self):
        for error in OperationalError, InterfaceError:
            with patch.object(connections["default"], "_commit", side_effect=error):
                with pytest.raises(error), atomic():
                    buy()
            assert (orders(), is_locked()) == (0, False)

    def test_interrupted_commit_leaves_the_lock_to_expire(self):
        for error in KeyboardInterrupt, TimeoutError:
            with patch.object(connections["default"], "_commit", side_effect=error):
                with self.assertLogs("redbolt") as logs, pytest.raises(error), atomic():
                    lease = buy()
            assert lease._abandoned
            assert "left to expire" in logs.output[0]
            assert raw(URL, "DEL", "item") == 1

    def test_commit_that_loses_its_connection_leaves_the_lock_to_expire(self):
        def time_out():
            lose_connection()
            raise OperationalError("timed out")

        with patch.object(connections["default"], "_commit", time_out):
            with self.assertLogs("redbolt"), pytest.raises(OperationalError), atomic():
                buy()
        assert raw(URL, "DEL", "item") == 1

    def test_sqlstate_for_an_unknown_outcome_leaves_the_lock_to_expire(self):
        def fail():
            driver_error = connection.Database.OperationalError("statement completion unknown")
            driver_error.sqlstate = "40003"
            raise OperationalError from driver_error

        with patch.object(connections["default"], "_commit", fail):
            with self.assertLogs("redbolt"), pytest.raises(OperationalError), atomic():
                buy()
        assert raw(URL, "DEL", "item") == 1

    def test_connection_closed_during_the_commit_leaves_the_lock_to_expire(self):
        def close():
            connection.close()
            raise InterfaceError("connection closed")

        with patch.object(connections["default"], "_commit", close):
            with self.assertLogs("redbolt"), pytest.raises(InterfaceError), atomic():
                buy()
        assert raw(URL, "DEL", "item") == 1

    def test_connection_closed_during_the_wait_keeps_no_lock(self):
        lock = redbolt.Lock(URL, "item")
        acquire = redbolt.Lock.acquire

        def close_and_acquire(*args, **options):
            connection.close()
            return acquire(*args, **options)

        with atomic(), patch.object(redbolt.Lock, "acquire", close_and_acquire):
            with pytest.raises(redbolt.LockError, match="ended the transaction"):
                hold_until_commit(lock)

    def test_alias_may_be_a_member_of_a_string_enum(self):
        alias = enum.Enum("Alias", {"OTHER": "other"}, type=str).OTHER
        with atomic(alias):
            hold_until_commit(redbolt.Lock(URL, "item"), using=alias)
            assert is_locked()

    @unittest.skipIf(connection.vendor == "sqlite", "SQLite has no network connection to lose")
    def test_connection_lost_before_the_commit_releases_the_lock(self):
        with self.assertNoLogs("redbolt"), pytest.raises(django.db.Error), atomic():
            buy()
            lose_connection()
        assert not is_locked()

    def test_warning_in_a_class_based_view_names_the_decorator_that_works(self):
        class OnMethod(View):
            @transaction.non_atomic_requests
            def post(self, request):
                with redbolt.Lock(URL, "item"):
                    return connection.in_atomic_block

        @method_decorator(transaction.non_atomic_requests, name="dispatch")
        class OnClass(OnMethod):
            pass

        def post(view):
            # The check for an open transaction runs once per thread name and call site, so use a new name.
            threading.current_thread().name = view.__name__
            with patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
                return BaseHandler().make_view_atomic(view.as_view())(RequestFactory().post("/"))

        with self.assertNoLogs("redbolt"):
            assert not post(OnClass)
        with self.assertLogs("redbolt") as logs:
            assert post(OnMethod)
        assert "@method_decorator(transaction.non_atomic_requests, name='dispatch')" in logs.output[0]

    def test_second_open_database_warns_once_unless_using_is_given(self):
        with atomic("other"), atomic():
            with self.assertNoLogs("redbolt"):
                hold_until_commit(redbolt.Lock(URL, "item"), using="default")
            with self.assertLogs("redbolt") as logs:
                buy()
                buy()
        (message,) = logs.output
        assert all(word in message for word in ("'default'", "'other'", "using="))

    def test_error_outside_a_transaction_names_the_open_database(self):
        with atomic("other"), pytest.raises(TransactionManagementError, match=r"'default'.*'other'.*using="):
            buy()

    def test_call_inside_the_callers_own_block_raises_at_once(self):
        with redbolt.Lock(URL, "item"), atomic(), pytest.raises(redbolt.LockError, match="wait for itself"):
            buy()

    def test_plain_lock_works_without_djangos_private_attribute(self):
        with patch.dict(vars(connections)):
            del connections._connections
            with redbolt.Lock(URL, "item") as lock:
                assert lock.held

    def test_forbidden_commit_or_rollback_in_atomic_keeps_the_lock(self):
        with atomic():
            buy()
            for call in transaction.commit, transaction.rollback:
                with pytest.raises(TransactionManagementError):
                    call()
            assert is_locked()

    def test_closed_connection_releases_and_takes_no_new_lock(self):
        with atomic():
            buy()
            connection.close()
            with pytest.raises(TransactionManagementError):
                buy()
        assert orders() == 0

    def test_manual_transaction_keeps_the_lock_after_atomic_exits(self):
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        with atomic():
            buy()
        assert is_locked()
        transaction.commit()

    def test_lock_is_held_until_the_commit_of_the_database_given_by_using(self):
        with atomic("other"):
            with atomic():
                hold_until_commit(redbolt.Lock(URL, "item"), using="other")
            assert is_locked()

    def test_thread_that_ends_in_a_transaction_releases_the_lock(self):
        def abandon():
            atomic("other").__enter__()
            leases.append(hold_until_commit(redbolt.Lock(URL, "item"), "other"))

        leases = []
        thread = threading.Thread(target=abandon)
        thread.start()
        thread.join()
        eventually(lambda: gc.collect() >= 0 and not is_locked())
        assert not leases[0].held

    def test_repeatable_read_isolation_logs_a_warning(self):
        with (
            atomic(),
            patch.object(connections["default"], "isolation_level", "repeatable read", create=True),
        ):
            with self.assertLogs("redbolt") as logs:
                buy()
        assert "READ COMMITTED" in logs.output[0]
