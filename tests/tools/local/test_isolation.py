"""`redbolt_isolated` and `isolated_locks` affect the whole process, so their tests run in a subprocess."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from redbolt.local import LocalNodes


@pytest.mark.slow
def test_user_suite_with_isolated_locks_passes(engine_kind, tmp_path):
    shutil.copy(Path(__file__).with_name("isolated_suite.py"), tmp_path / "test_shop.py")
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "redbolt.pytest_plugin"]
    with LocalNodes(3) as nodes:
        urls = " ".join(node.url for node in nodes)
        env = {
            **os.environ,
            "SHOP_URLS": urls,
            "REDBOLT_ENGINE": engine_kind,
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stdout + done.stderr
