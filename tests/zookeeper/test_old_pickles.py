"""Locks on ZooKeeper that release 77e3ceb has pickled still work."""

import asyncio
import pickle

import pytest

import redbolt.zookeeper
from tests.project.test_old_release import check_excludes, pickled_by_release
from tests.surface import pickles


@pytest.mark.peers
def test_pickled_locks_exclude_new_ones(zookeepers):
    try:
        for expression, data in pickled_by_release(zookeepers.url, pickles.ON_ZOOKEEPER).items():
            asyncio.run(check_excludes(pickle.loads(data), pickles.create(expression, zookeepers.url)))
    finally:
        redbolt.zookeeper.close()
