"""When the pure engine tests a server's features again, it keeps only the fallbacks that have worked."""

import redbolt
from redbolt._redis.protocol.commands import EXTEND, RELEASE
from redbolt._redis.pure.resp import PREPARED
from tests.redis.engine.pure.helpers import engine_of, now


def test_retest_forgets_the_native_release_but_not_the_native_extension(valkey, clock):
    """The address may lead to another server by now, and a release has scripts to fall back on."""
    assert not redbolt.Lock(valkey.url, "name", engine="pure", replicas=0).locked()
    [node] = engine_of(valkey.url)._nodes
    release, extension = (PREPARED[command.index].variant_bits[0] for command in (RELEASE, EXTEND))
    node.verified_variants = release | extension
    node.note_unsupported()

    clock(301)
    node.expire_features(now())

    assert node.verified_variants == extension
