"""Start the sentinels or the cluster that a code block of the documentation names."""

import re
from contextlib import ExitStack
from urllib.parse import parse_qs, urlsplit

from redbolt.local import LocalCluster, LocalSentinels
from tests.support.clients import raw

__all__ = ["with_real_hosts"]

DEPLOYMENT_URL = re.compile(r'(?<=")(?:sentinel|cluster)://[^"]+')
DOWN_AFTER = 60  # seconds; a busy machine must not start a failover


def with_real_hosts(code: str, stack: ExitStack) -> str:
    """Return the code with other hosts in its Sentinel and cluster URLs. ``stack`` stops the servers."""
    return DEPLOYMENT_URL.sub(lambda found: _start(found[0], stack), code)


def _start(url: str, stack: ExitStack) -> str:
    parts = urlsplit(url)
    credentials, _, hosts = parts.netloc.rpartition("@")
    if parts.scheme == "cluster":
        deployment = stack.enter_context(LocalCluster(replicas=0))
    else:
        service = parts.path.strip("/")
        deployment = stack.enter_context(LocalSentinels(name=service, down_after=DOWN_AFTER))
        sentinel_password = parse_qs(parts.query).get("sentinel_password", [""])[0]
        _require_password(deployment.servers, credentials.removeprefix(":"))
        _require_password(deployment.sentinels, sentinel_password)
    return url.replace(hosts, urlsplit(deployment.url).netloc)


def _require_password(nodes, password: str) -> None:
    """The servers' connections to each other stay authenticated."""
    if password:
        for node in nodes:
            raw(node, "ACL", "SETUSER", "default", f">{password}")
