"""Classification of the verbatim error messages of Redis, its forks and proxies."""

from __future__ import annotations

import pytest

from redbolt._locks.redis.waiting.server_queue import is_queue_refusal
from redbolt._redis.protocol.server_errors import (
    ErrorCategory,
    classify_error,
    is_transient,
    lacks_hello,
    should_try_next_variant,
)

M = ErrorCategory
ERROR_MEANINGS = {
    b"ERR unknown command 'DELIFEQ', with args beginning with: 'a' 't' ": M.UNSUPPORTED,
    b"ERR unknown command `DELEX`, with args beginning with: `WRONGTYPE` ` -READONLY `": M.UNSUPPORTED,
    b"ERR Unknown command 'X'": M.UNSUPPORTED,
    b"ERR wrong number of arguments for 'set' command": M.UNSUPPORTED,
    b"ERR syntax error": M.UNSUPPORTED,
    b"NOPERM this user has no permissions to run the 'delifeq' command": M.UNSUPPORTED,
    b"NOSCRIPT No matching script. Please use EVAL.": M.FALL_BACK_ONCE,
    b"NOSCRIPT No matching script.": M.FALL_BACK_ONCE,
    b"OOM command not allowed when used memory > 'maxmemory'.": M.FALL_BACK_ONCE,
    b"ERR Error running script (call to f_1): @user_script:1: @user_script: 1: -OOM command not allowed "
    b"when used memory > 'maxmemory'. ": M.FALL_BACK_ONCE,
    b"WRONGTYPE Operation against a key holding the wrong kind of value": M.WRONG_TYPE,
    b"ERR Error running script (call to f_1): @user_script:1: WRONGTYPE Operation": M.WRONG_TYPE,
    b"ERR Key should be of string type if conditions are specified": M.WRONG_TYPE,
    b"READONLY You can't write against a read only replica.": M.WRONG_SERVER,
    b"READONLY You can't write against a read only replica. script: 9c, on @user_script:1.": M.WRONG_SERVER,
    b"ERR Error running script (call to f_1): @user_script:1: @user_script: 1: -READONLY You can't write "
    b"against a read only replica. ": M.WRONG_SERVER,
    b"MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.": M.WRONG_SERVER,
    b"NOREPLICAS Not enough good replicas to write.": M.WRONG_SERVER,
    b"NOAUTH Authentication required.": M.WRONG_SERVER,
    b"LOADING Redis is loading the dataset in memory": M.TRANSIENT,
    b"LOADING Valkey is loading the dataset in memory": M.TRANSIENT,
    b"BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.": M.TRANSIENT,
    b"MISCONF Errors writing to the AOF file: No space left on device": M.TRANSIENT,
    b"TRYAGAIN Multiple keys request during rehashing of slot": M.TRANSIENT,
    b"CLUSTERDOWN Hash slot not served": M.WRONG_SERVER,
    b"ERR max number of clients reached": M.TRANSIENT,
    b"upstream failure": M.TRANSIENT,
    b"no upstream host": M.TRANSIENT,
    b"ERR Connection timed out": M.TRANSIENT,
    b"ERR Connection reset by peer": M.TRANSIENT,
    b"ERR Connection refused": M.TRANSIENT,
    b"ERR Broken pipe": M.TRANSIENT,
    b"ERR handle response, read tcp: i/o timeout": M.TRANSIENT,
    b"WRONGPASS invalid username-password pair or user is disabled.": M.SETUP,
    b"MOVED 3999 127.0.0.1:6381": M.WRONG_SERVER,
    b"ASK 3999 127.0.0.1:6381": M.WRONG_SERVER,
    b"CROSSSLOT Keys in request don't hash to the same slot": M.SETUP,
    b"DENIED Redis is running in protected mode": M.SETUP,
    b"ERR ACL failure in script: No permissions to access a channel": M.SETUP,
    b"unsupported command 'DELIFEQ'": M.UNKNOWN,
    b"ERR unsupported command 'delex'": M.UNKNOWN,
    b"ERR command DELEX not support for normal user": M.UNKNOWN,
    b"-invalid request": M.UNKNOWN,
    b"": M.UNKNOWN,
}


@pytest.mark.parametrize("text", ERROR_MEANINGS)
@pytest.mark.heavy
def test_each_known_error_message_is_classified_correctly(text: bytes) -> None:
    assert classify_error(text) is ERROR_MEANINGS[text]


def test_unknown_error_causes_a_fallback_only_if_the_variant_never_succeeded() -> None:
    for text, meaning in ERROR_MEANINGS.items():
        first, later = (should_try_next_variant(classify_error(text), answered) for answered in (False, True))
        assert later == (meaning in (M.UNSUPPORTED, M.FALL_BACK_ONCE)), text
        assert first == (later or meaning == M.UNKNOWN), text


def test_temporary_errors_do_not_count_as_missing_support_or_permission() -> None:
    for text in (b"BUSY x", b"LOADING x", b"NOSCRIPT x", b"READONLY x"):
        assert is_transient(classify_error(text)), text
    for text in (b"ERR unknown command 'CLIENT'", b"unsupported command 'CLIENT'", b"NOPERM x"):
        assert not is_transient(classify_error(text)), text


def test_only_some_errors_mean_that_hello_is_unsupported() -> None:
    for text in (b"ERR unknown command 'HELLO'", b"unsupported command 'HELLO'", b"NOPROTO x", b"NOAUTH x"):
        assert lacks_hello(text), text
    for text in (b"ERR max number of clients reached", b"WRONGPASS x", b"DENIED x", b"LOADING x"):
        assert not lacks_hello(text), text


def test_full_memory_in_a_script_of_redis_6_does_not_turn_the_queue_off() -> None:
    in_script = "ERR Error running script (call to f_1): @user_script:1: @user_script: 1: "
    assert not is_queue_refusal(f"{in_script}-OOM command not allowed when used memory > 'maxmemory'. ")
    assert is_queue_refusal(f"{in_script}The user executing the script can't run this command or subcommand")
