"""The native engine's cache of the call sites that acquire locks."""

from unittest import mock

import pytest

import redbolt
from redbolt._locks.holders import labels
from tests.support.clients import LONG_NODE_TIMEOUT


@pytest.mark.heavy
def test_no_call_site_keeps_evicting_that_of_the_lock_itself(valkey):
    misses = []

    def three_locks():
        for _ in range(3):
            on_miss.reset_mock()
            yield redbolt.Lock(valkey.url, f"{len(misses)}", engine="native", node_timeout=LONG_NODE_TIMEOUT)
            misses.append(on_miss.call_count)

    # So many evenly spaced call sites reach every slot of the cache.
    with mock.patch.object(labels, "is_library", wraps=labels.is_library) as on_miss:
        exec("for lock in three_locks():\n with lock: pass\n" * 600, {"three_locks": three_locks})
    assert all(misses[0::3])
    assert not any(misses[2::3])
