"""The Django project beside this file passes its own tests, and they leave its real server alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clients import raw


@pytest.mark.slow
def test_django_shop_tests_pass_without_writing_to_its_real_server(engine_kind, valkey):
    result = subprocess.run(
        [sys.executable, "-m", "django", "test", "--settings=shop.settings", "shop"],
        cwd=Path(__file__).with_name("django_shop"),
        env={**os.environ, "SHOP_REDIS_URL": valkey.url, "REDBOLT_ENGINE": engine_kind},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert "Ran 4 tests" in result.stderr
    assert raw(valkey, "KEYS", "*") == []
