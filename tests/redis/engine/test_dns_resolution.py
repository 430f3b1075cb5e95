"""A host name is resolved for each connection, and its addresses are tried in order."""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from redbolt.local import LocalNodes
from tests.support.actors import APIS
from tests.support.clients import SLACK, raw
from tests.support.preload import preload_list
from tests.support.processes import needs_preload
from tests.support.programs import finish, program
from tests.support.timing_checks import timing_check

pytestmark = needs_preload

RESOLVER_SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

typedef int (*lookup)(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int getaddrinfo(const char *host, const char *port, const struct addrinfo *wanted, struct addrinfo **found) {
    lookup real = (lookup)dlsym(RTLD_NEXT, "getaddrinfo");
    if (!host || strcmp(host, "several.test") || (wanted && wanted->ai_flags & AI_NUMERICHOST))
        return real(host, port, wanted, found);
    FILE *list = fopen(getenv("SEVERAL_PORTS"), "r");
    char line[16];
    *found = NULL;
    while (list && fgets(line, sizeof line, list)) {
        line[strcspn(line, "\n")] = 0;
        if (!strcmp(line, "hang")) sleep(60);
        struct addrinfo *one;
        if (real("127.0.0.1", line, wanted, &one)) continue;
        struct addrinfo **last = found;
        while (*last) last = &(*last)->ai_next;
        *last = one;
    }
    if (list) fclose(list);
    return *found ? 0 : EAI_NONAME;
}
"""
"""Preloaded into a process, it resolves ``several.test`` to the ports in the file ``$SEVERAL_PORTS``.
The line "hang" stands for a name server that does not answer.
"""

RunScenario = Callable[..., Any]


@pytest.fixture(scope="module")
def resolver(tmp_path_factory: pytest.TempPathFactory) -> str:
    return preload_list(RESOLVER_SOURCE, tmp_path_factory.mktemp("resolver"))


@pytest.fixture
def run_scenario(resolver: str, tmp_path: Path, engine_kind: str) -> RunScenario:
    """Run a scenario of `tests.support.programs.host_names`."""
    path = str(tmp_path / "ports")
    variables: dict[str, Any] = {
        "server_variables": {"LD_PRELOAD": resolver},
        "environment": {"SEVERAL_PORTS": path},
    }

    def call(scenario: str, **arguments: Any) -> Any:
        with program(
            "host_names", scenario, path=path, engine_kind=engine_kind, **variables, **arguments
        ) as process:
            return json.loads(finish(process) or "null")

    return call


@pytest.fixture
def silent_port() -> Iterator[int]:
    """A port whose backlog is full: the kernel drops further connects without a reply."""
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(4):
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(full.getsockname())
        yield full.getsockname()[1]


@pytest.fixture
def two_urls(valkeys: LocalNodes) -> Iterator[list[str]]:
    """The URLs of two servers. A scenario makes the first one a replica."""
    first, second = list(valkeys)[:2]
    yield [first.url, second.url]
    raw(first, "REPLICAOF", "NO", "ONE")


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("api", APIS)
def test_an_unresponsive_first_address_is_skipped_on_the_next_attempt(
    run_scenario: RunScenario, silent_port: int, valkeys: LocalNodes, api: str
) -> None:
    """The next attempt starts with the next address. An address that worked is tried first from then on."""
    first, second = run_scenario("first_address_silent", api=api, dead=silent_port, good=valkeys[0].port)
    with timing_check():
        assert first < 3 * SLACK
        assert second < 0.2 * SLACK


@pytest.mark.parametrize("api", APIS)
@pytest.mark.heavy
def test_the_next_address_is_tried_if_the_first_refuses_the_connection(
    run_scenario: RunScenario, valkeys: LocalNodes, api: str
) -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        run_scenario(
            "first_address_refuses", api=api, dead=not_listening.getsockname()[1], good=valkeys[0].port
        )


@pytest.mark.parametrize("api", APIS)
@pytest.mark.heavy
def test_lock_follows_a_dns_change_after_a_failover(
    run_scenario: RunScenario, two_urls: list[str], api: str
) -> None:
    run_scenario("name_moves", api=api, old=two_urls[0], new=two_urls[1])


@pytest.mark.parametrize("api", APIS)
@pytest.mark.heavy
def test_next_address_is_used_if_the_first_belongs_to_a_replica(
    run_scenario: RunScenario, two_urls: list[str], api: str
) -> None:
    run_scenario("replica_first", api=api, old=two_urls[0], new=two_urls[1])


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("cause", ["the server hangs up", "close", "fork", "a new event loop"])
def test_new_connection_uses_the_current_dns_address(
    run_scenario: RunScenario, two_urls: list[str], api: str, cause: str
) -> None:
    run_scenario("primary_replaced", api=api, old=two_urls[0], new=two_urls[1], cause=cause)


@pytest.mark.parametrize("event", ["moves", "gains an address", "gains an address, hangs up"])
def test_additional_connection_stays_on_healthy_server_after_dns_change(run_scenario, two_urls, event):
    assert run_scenario("additional_connection", old=two_urls[0], new=two_urls[1], event=event) == [
        True,
        True,
    ]


@pytest.mark.heavy
def test_additional_connection_follows_dns_if_server_closed_the_idle_one(run_scenario, two_urls):
    assert run_scenario(
        "additional_connection", old=two_urls[0], new=two_urls[1], event="moves, hangs up"
    ) == [False, False]


@pytest.mark.heavy
def test_round_robin_dns_causes_no_extra_connections(run_scenario: RunScenario, two_urls: list[str]) -> None:
    assert run_scenario("alternating_addresses", url=two_urls[0]) <= 2


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("answer", ["hang", "no such name"])
def test_last_known_address_is_used_while_dns_fails(
    run_scenario: RunScenario, two_urls: list[str], api: str, answer: str
) -> None:
    run_scenario("dns_fails", api=api, url=two_urls[0], answer=answer)


@pytest.mark.heavy
def test_readonly_on_a_new_connection_causes_a_lookup(run_scenario: RunScenario, two_urls: list[str]) -> None:
    run_scenario("new_loops", old=two_urls[0], new=two_urls[1])


@pytest.mark.heavy
def test_moved_host_name_is_logged_once_for_all_databases(run_scenario, valkeys):
    old, new = valkeys[0], valkeys[1]
    assert run_scenario("logged_moves", old=old.port, new=new.port) == [
        f"several.test:6379: the primary has changed from 127.0.0.1:{old.port} to 127.0.0.1:{new.port}"
    ]


@pytest.mark.heavy
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("answer", ["hang", "no such name"])
def test_old_primary_is_left_even_if_the_name_of_the_new_one_does_not_resolve(
    run_scenario, two_urls, api, answer
):
    run_scenario("unresolved_primary", api=api, old=two_urls[0], new=two_urls[1], answer=answer)


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_lock_works_under_a_mock_of_getaddrinfo_with_other_parameter_names(valkey, make, monkeypatch, host):
    real = socket.getaddrinfo

    def lookup(host, port, family=0, socktype=0, proto=0, flags=0):
        return real(host, port, family, socktype, proto, flags)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    assert not make(f"redis://{host}:{valkey.port}").locked()
