"""Locks on ZooKeeper that an earlier release has pickled still work."""

import asyncio
import pickle

import pytest

import redbolt.zookeeper
from tests.support import old_release
from tests.upgrade.surface import pickles
from tests.upgrade.test_old_release import check_excludes, pickled_by_release


@pytest.mark.gate
@pytest.mark.peers
@pytest.mark.parametrize("release", old_release.RELEASES)
def test_pickled_locks_exclude_new_ones(release, zookeepers):
    try:
        for expression, data in pickled_by_release(release, zookeepers.url, pickles.ON_ZOOKEEPER).items():
            asyncio.run(check_excludes(pickle.loads(data), pickles.create(expression, zookeepers.url)))
    finally:
        redbolt.zookeeper.close()
