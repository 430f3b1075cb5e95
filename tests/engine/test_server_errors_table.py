"""The meaning of the errors of servers, forks and proxies, each in its original text."""

from __future__ import annotations

import pytest

from redbolt._redis.server_errors import Meaning, lacks_hello, meaning_of, passes, wants_next_variant

M = Meaning
TEXTS = {
    b"ERR unknown command 'DELIFEQ', with args beginning with: 'a' 't' ": M.VARIANT,
    b"ERR unknown command `DELEX`, with args beginning with: `WRONGTYPE` ` -READONLY `": M.VARIANT,
    b"ERR Unknown command 'X'": M.VARIANT,
    b"ERR wrong number of arguments for 'set' command": M.VARIANT,
    b"ERR syntax error": M.VARIANT,
    b"NOPERM this user has no permissions to run the 'delifeq' command": M.VARIANT,
    b"NOSCRIPT No matching script. Please use EVAL.": M.VARIANT_NOW,
    b"NOSCRIPT No matching script.": M.VARIANT_NOW,
    b"OOM command not allowed when used memory > 'maxmemory'.": M.VARIANT_NOW,
    b"WRONGTYPE Operation against a key holding the wrong kind of value": M.OTHER_TYPE,
    b"ERR Error running script (call to f_1): @user_script:1: WRONGTYPE Operation": M.OTHER_TYPE,
    b"ERR Key should be of string type if conditions are specified": M.OTHER_TYPE,
    b"READONLY You can't write against a read only replica.": M.OTHER_SERVER,
    b"READONLY You can't write against a read only replica. script: 9c, on @user_script:1.": M.OTHER_SERVER,
    b"ERR Error running script (call to f_1): @user_script:1: @user_script: 1: -READONLY You can't write "
    b"against a read only replica. ": M.OTHER_SERVER,
    b"MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.": M.OTHER_SERVER,
    b"NOREPLICAS Not enough good replicas to write.": M.OTHER_SERVER,
    b"NOAUTH Authentication required.": M.OTHER_SERVER,
    b"LOADING Redis is loading the dataset in memory": M.PASSING,
    b"LOADING Valkey is loading the dataset in memory": M.PASSING,
    b"BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.": M.PASSING,
    b"MISCONF Errors writing to the AOF file: No space left on device": M.PASSING,
    b"TRYAGAIN Multiple keys request during rehashing of slot": M.PASSING,
    b"CLUSTERDOWN Hash slot not served": M.OTHER_SERVER,
    b"ERR max number of clients reached": M.PASSING,
    b"upstream failure": M.PASSING,
    b"no upstream host": M.PASSING,
    b"ERR Connection timed out": M.PASSING,
    b"ERR Connection reset by peer": M.PASSING,
    b"ERR Connection refused": M.PASSING,
    b"ERR Broken pipe": M.PASSING,
    b"ERR handle response, read tcp: i/o timeout": M.PASSING,
    b"WRONGPASS invalid username-password pair or user is disabled.": M.SETUP,
    b"MOVED 3999 127.0.0.1:6381": M.OTHER_SERVER,
    b"ASK 3999 127.0.0.1:6381": M.OTHER_SERVER,
    b"CROSSSLOT Keys in request don't hash to the same slot": M.SETUP,
    b"DENIED Redis is running in protected mode": M.SETUP,
    b"ERR ACL failure in script: No permissions to access a channel": M.SETUP,
    b"unsupported command 'DELIFEQ'": M.UNKNOWN,
    b"ERR unsupported command 'delex'": M.UNKNOWN,
    b"ERR command DELEX not support for normal user": M.UNKNOWN,
    b"-invalid request": M.UNKNOWN,
    b"": M.UNKNOWN,
}


@pytest.mark.parametrize("text", TEXTS)
def test_what_an_error_is_about(text: bytes) -> None:
    assert meaning_of(text) is TEXTS[text]


def test_any_error_to_a_variant_that_was_never_answered_leads_to_the_next_one() -> None:
    for text, meaning in TEXTS.items():
        first, later = (wants_next_variant(meaning_of(text), answered) for answered in (False, True))
        assert later == (meaning in (M.VARIANT, M.VARIANT_NOW)), text
        assert first == (later or meaning == M.UNKNOWN), text


def test_temporary_errors_do_not_count_as_missing_support_or_permission() -> None:
    for word in (b"BUSY x", b"LOADING x", b"NOSCRIPT x", b"READONLY x"):
        assert passes(meaning_of(word)), word
    for word in (b"ERR unknown command 'CLIENT'", b"unsupported command 'CLIENT'", b"NOPERM x"):
        assert not passes(meaning_of(word)), word


def test_which_answers_say_that_there_is_no_hello() -> None:
    for text in (b"ERR unknown command 'HELLO'", b"unsupported command 'HELLO'", b"NOPROTO x", b"NOAUTH x"):
        assert lacks_hello(text), text
    for text in (b"ERR max number of clients reached", b"WRONGPASS x", b"DENIED x", b"LOADING x"):
        assert not lacks_hello(text), text
