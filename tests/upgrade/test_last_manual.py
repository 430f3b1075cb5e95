"""Every Python block of the last release's manual still runs, or the changelog has an upgrade step for it.

A block that today's manual has verbatim is left to `tests/project/test_docs.py` and the tests that it names.
"""

import re
import subprocess
from contextlib import closing
from pathlib import PurePosixPath

import pytest
import redis

from tests.support.docs import ROOT, Runner, blocks, blocks_in
from tests.support.old_release import COMMIT

USER_PAGES = "README*.md", "docs/*.md"
UPGRADE_STEPS = {}
"""Maps each failing block, as ``"docs/locks.md:12"``, to the bold text that opens its upgrade step."""

pytestmark = [pytest.mark.slow, pytest.mark.optional]


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout


def flush(urls):
    """Delete what earlier blocks have stored, since each block expects empty servers."""
    for url in urls:
        with redis.from_url(url) as client:
            client.flushall()


@pytest.fixture(scope="module")
def changed_blocks():
    """The Python blocks of the last release's manual that today's manual lacks."""
    current = {block.code for pattern in USER_PAGES for page in ROOT.glob(pattern) for block in blocks(page)}
    files = git("ls-tree", "-r", "--name-only", COMMIT).splitlines()
    pages = [file for file in files if any(map(PurePosixPath(file).full_match, USER_PAGES))]
    released = [block for page in pages for block in blocks_in(page, git("show", f"{COMMIT}:{page}"))]
    assert released
    return [block for block in released if block.info.startswith("python") and block.code not in current]


def test_only_blocks_with_an_upgrade_step_fail(changed_blocks, valkeys, request):
    urls = [node.url for node in valkeys][:3]
    failures = {}
    with closing(Runner()) as runner:
        for block in changed_blocks:
            flush(urls)
            code = re.sub(r'zk://[^"]+', lambda _: request.getfixturevalue("zookeepers").url, block.code)
            status, output = runner.run(block._replace(page=f"{COMMIT}:{block.page}", code=code), urls)
            if status:
                failures[str(block)] = output

    assert failures.keys() == UPGRADE_STEPS.keys(), "\n".join(failures.values())
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    assert [step for step in UPGRADE_STEPS.values() if f"- **{step}**" not in changelog] == []
