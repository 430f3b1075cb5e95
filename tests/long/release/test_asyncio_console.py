"""In ``python -m asyncio``, as in Jupyter, each statement that awaits is a task of its own."""

import re
import subprocess
import sys
from pathlib import Path

import redis

from redbolt.local import LocalNodes


def test_the_first_example_for_asyncio_works_in_the_console():
    page = (Path(__file__).parents[3] / "docs/asyncio.md").read_text()
    example = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    with LocalNodes() as nodes, redis.Redis.from_url(nodes[0].url) as client:
        typed = example.replace("redis://localhost:6379", nodes[0].url)
        typed = re.sub(r"(Lock\(.*)\)", r"\1, node_timeout=60)", typed) + "\n"
        typed = re.sub(r":\n +", ": ", typed)  # from a pipe, Python 3.15.1 reads no block of several lines
        result = subprocess.run(
            [sys.executable, "-m", "asyncio"], input=typed, capture_output=True, text=True
        )
        assert "Traceback" not in result.stdout + result.stderr
        assert "only one task at a time gets here\n" in result.stdout
        assert not client.keys("*order:17")
