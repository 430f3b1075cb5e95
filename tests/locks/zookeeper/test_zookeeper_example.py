"""The example of docs/zookeeper.md runs."""

import re

import pytest

import redbolt.zookeeper
from tests.support.docs import block_with

pytestmark = [pytest.mark.peers, pytest.mark.slow, pytest.mark.gate(whole=True)]


def test_example_of_the_guide_gets_its_lock_and_a_fence(zookeepers, capsys):
    code = re.sub(r'zk://[^"]+', zookeepers.url, block_with("docs/zookeeper.md", "zk://"))
    try:
        exec(code, {})
    finally:
        redbolt.zookeeper.close()
    assert re.fullmatch(r"charge the customer \d+\n", capsys.readouterr().out)
