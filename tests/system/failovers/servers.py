"""What sentinels and clusters have in common: TLS, the workers' user, and commands that bypass redbolt."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from redbolt.local import LocalNode
from tests.support.clients import raw
from tests.support.tls import Certificate
from tests.system.failovers.plans import TIMEOUTS, Plan

PREFIX = "lock:{shop}:"  # the hash tag puts all locks on one primary of a cluster
USER, PASSWORD = "shop", "secret"
DOWN_AFTER = 1.5  # seconds after which a silent primary counts as down
STEP_TIMEOUT = 25  # seconds for an election, or for replicas to catch up

_PERMISSIONS_PAGE = (Path(__file__).parents[3] / "docs" / "permissions.md").read_text()


def ask(node: LocalNode, *command: str | int) -> Any:
    """Run a command on the unix socket, which has neither TLS nor a relay."""
    return raw(f"{node.unix_url}?socket_timeout=1", *command)


def client_port(node: LocalNode) -> int:
    return node.tls_port or node.port


def has_caught_up(replica: LocalNode, primary: LocalNode) -> bool:
    state = ask(replica, "INFO", "replication")
    return state.get("master_link_status") == "up" and state["master_port"] == client_port(primary)


def tls_options(certificate: Certificate | None) -> list[str]:
    """The options with which all servers share one certificate, and use TLS among themselves."""
    if certificate is None:
        return []
    files = ["--tls-cert-file", certificate.path, "--tls-key-file", certificate.key]
    return [*files, "--tls-ca-cert-file", certificate.path, "--tls-replication", "yes"]


def user_options(plan: Plan) -> list[str]:
    """The options that create the workers' user, with the permissions that the manual lists for a `Lock`."""
    if plan.permissions == "all":
        return []
    if plan.permissions == "documented":
        rules = re.findall(f"^ACL SETUSER {USER} on >{PASSWORD} (.*)", _PERMISSIONS_PAGE, re.M)[0].split()
    else:
        row = re.findall(r"^\| `Lock`, .*? \| (.*?) \| ", _PERMISSIONS_PAGE, re.M)[0]
        commands = [name for name in re.findall("`([A-Z]+)`", row) if name != "DELIFEQ"]
        rules = ["~lock:*", "resetchannels", "-@all", *(f"+{name}" for name in commands)]
    if plan.deployment == "cluster":
        rules += ["+cluster|slots", "+asking"]
    if any(worker.installed for worker in plan.workers):
        rules += ["+command", "+script|load"]  # for redis-py itself
    return ["--user", USER, "on", f">{PASSWORD}", *rules]


def client_settings(plan: Plan, certificate: Certificate | None, ports: list[int]) -> dict[str, Any]:
    """What a worker needs to connect to the sentinels or cluster nodes with these ports."""
    return {
        "deployment": plan.deployment,
        "addresses": [("127.0.0.1", port) for port in ports],
        "login": {} if plan.permissions == "all" else {"username": USER, "password": PASSWORD},
        "authority": certificate and certificate.path,
        "timeout": TIMEOUTS[plan.timeout],
    }
