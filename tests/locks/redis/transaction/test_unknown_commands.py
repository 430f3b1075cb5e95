"""A command that redbolt does not know runs only if the server confirms that it has one key."""

import pytest
import redis

import redbolt
from redbolt import SetupError, TransactionError
from redbolt._locks.redis.transaction import key_positions
from redbolt._locks.redis.transaction.key_positions import has_known_keys, keys_of
from tests.support.clients import LONG_NODE_TIMEOUT, raw
from tests.support.transactions import as_acl_user, in_thread_or_task


@pytest.fixture
def new_commands(monkeypatch):
    """Treat some commands as if they were newer than redbolt."""
    known = key_positions._FIRST_ARGUMENT_COMMANDS - {b"APPEND"}
    monkeypatch.setattr(key_positions, "_FIRST_ARGUMENT_COMMANDS", known)
    for name in b"LMOVE", b"OBJECT":
        monkeypatch.delitem(key_positions.OTHER_KEY_POSITIONS, name)


@pytest.fixture
def lock(node, engine_kind):
    return redbolt.Lock(node.url, "lock", node_timeout=LONG_NODE_TIMEOUT, engine=engine_kind)


def commit(lock, *commands):
    with lock.transaction() as tx:
        for command in commands:
            tx.run(*command)
    return tx.results


@pytest.mark.usefixtures("new_commands")
def test_unknown_command_with_one_key_runs_and_is_undone(node, lock):
    assert commit(lock, ("APPEND", "text", "one")) == [3]
    with pytest.raises(TransactionError, match="not an integer"):
        commit(lock, ("APPEND", "text", "two"), ("INCR", "text"))
    assert raw(node, "GET", "text") == b"one"


@pytest.mark.usefixtures("new_commands")
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (("LMOVE", "source", "target", "LEFT", "LEFT"), "LMOVE cannot be part of a transaction unless"),
        (("OBJECT", "ENCODING", "source"), "OBJECT cannot be part of a transaction unless"),
        (("KEYS", "*"), "does not report the keys of KEYS"),
        (("APPEND", "source"), "does not report the keys of APPEND"),
    ],
)
def test_unknown_command_with_other_keys_is_refused(node, lock, command, reason):
    raw(node, "RPUSH", "source", "item")
    with pytest.raises(TransactionError, match=reason):
        commit(lock, ("SET", "text", "x"), command, ("INCR", "text"))
    assert raw(node, "KEYS", "[st]*") == [b"source"]
    assert not lock.locked()


@pytest.mark.parametrize("name", ["NOSUCHCOMMAND", "?", "KNOWN-ONLY-TO-REDBOLT"])
def test_command_that_the_server_lacks_raises_setup_error(node, lock, name, monkeypatch):
    monkeypatch.setitem(key_positions.OTHER_KEY_POSITIONS, b"KNOWN-ONLY-TO-REDBOLT", (1, 1, 1))
    with pytest.raises(SetupError, match=r"(?i)unknown (redis )?command"):
        commit(lock, ("SET", "text", "x"), (name, "key"))
    assert not raw(node, "EXISTS", "text")


@pytest.mark.usefixtures("new_commands")
@in_thread_or_task
async def test_only_unknown_commands_need_permission_to_ask_for_their_keys(data):
    with as_acl_user(data, "~*", "&*", "+@all", "-command"):
        async with data.block() as tx:
            tx[redbolt.Field("hash", "field")] = 1
            tx.run("setrange", "text", 0, "one")
        with pytest.raises(SetupError, match="COMMAND GETKEYS"):
            async with data.block() as tx:
                tx.run("APPEND", "text", "two")
    assert data.ask("GET", "text") == b"one"


@pytest.mark.parametrize("name", [b"LMOVEM", b"ZMOVE", b"ZMOVEMEMBER"])
def test_destination_of_a_move_is_a_key(name):
    assert keys_of((name, b"source", b"target", b"option")) == [b"source", b"target"]


def test_key_positions_agree_with_the_server(node):
    with redis.Redis(node.host, node.port) as client:
        described = client.command()
    compared = 0
    for name, facts in described.items():
        command = (name.encode(), *[b"%d" % position for position in range(1, 7)])
        if has_known_keys(command) and facts["first_key_pos"]:  # otherwise its subcommands have the keys
            positions = range(facts["first_key_pos"], facts["last_key_pos"] % 7 + 1, facts["step_count"])
            assert keys_of(command) == [command[position] for position in positions], name
            compared += 1
    assert compared > 100
