"""A background thread survives any exception, and logs it once."""

import pytest

from redbolt._base import log


def test_background_thread_logs_each_exception_type_once(caplog, monkeypatch):
    monkeypatch.setattr(log, "_ERROR_BACKOFF_S", 0)
    survivor = log.ErrorGuard("the thread")
    for kind in (KeyError, KeyError, OSError, KeyError):
        with survivor:
            raise kind

    assert [record.exc_info[0] for record in caplog.records] == [KeyError, OSError]
    assert set(caplog.messages) == {"the thread continues after an error"}


def test_system_exit_in_a_background_thread_is_not_suppressed():
    with pytest.raises(SystemExit), log.ErrorGuard("the thread"):
        raise SystemExit
