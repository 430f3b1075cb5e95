"""A list of URLs is never reduced to its first server."""

import pytest

import redbolt
import redbolt.asyncio
from tests.support.clients import raw


@pytest.mark.parametrize("separator", [",", ", ", ";", " ", "\n"])
def test_string_of_several_urls_configures_a_quorum(engine_kind, valkeys, separator):
    text = separator.join(f"{node.url}/1" for node in valkeys)
    for module in (redbolt, redbolt.asyncio):
        for lock in (module.RedLock(text, "a"), module.connect(text).red_lock("a"), module.Locker(text)):
            assert [node.db for node in lock.nodes] == [1] * len(valkeys)
        with pytest.raises(ValueError, match="several servers"):
            module.Lock(text, "a")

    @redbolt.locked(separator.join(node.url for node in valkeys), "a", engine=engine_kind, node_timeout=2)
    def holders():
        return sum(raw(node, "EXISTS", "a") for node in valkeys)

    assert holders() > len(valkeys) / 2


@pytest.mark.parametrize("rest", ["a/shop", "a/1/2", "a/1,b/1", "a,b", "a?client_name=x,redis://b"])
def test_an_ambiguous_url_is_refused(rest):
    with pytest.raises(ValueError, match=r"several servers|database number") as caught:
        redbolt.Node.from_url(f"redis://:secret@{rest}")
    assert "secret" not in str(caught.value)


def test_a_password_may_contain_separators():
    node = redbolt.Node.from_url("redis://:a,b;c@host/2/")
    assert (node.password, node.db) == ("a,b;c", 2)
