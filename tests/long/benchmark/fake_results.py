"""Fake results of ``python -m bench.manual``.

The overview is a real run, recorded on a busy machine. Its sales on loopback, after ``install()``, of a
catalogue and with a replica have made-up figures, as do the other parts.
"""

import json
from pathlib import Path

from bench import manual
from bench.features.command import COLUMNS
from bench.overview import readme_figures

RECORDED = Path(__file__).with_name("recorded")
ROWS = {
    "usage": {
        "a new lock": {
            "redis-py": None,
            manual.PLAIN_LOCK: "redis-py",
            "with a fence": "redis-py",
            "redis-py: a sale": None,
            "a sale": "redis-py: a sale",
        },
        "a granted call": {"a limiter": None},
    },
    "workers": {"32 workers": {"Lock": None}},
    "gunicorn": {
        title: dict.fromkeys(("Lock", "after install()", "redis-py lock"))
        for title in ("32 gunicorn", "a rush")
    },
    "saturated": {f"{load.buyers}, {load.hold * 1000:g} ms holds": {"Lock": None} for load in manual.LOADS},
    "sales": {"100 contenders": {"a script": None, "threads, lock.update()": "a script"}},
    "renew": {"2,000 renewed leases": {"RedLock": None}},
    "peers": {
        "one node": {manual.NATIVE_LOCK: None, "a lock": None},
        "5 nodes": {manual.NATIVE_REDLOCK: None, "a RedLock": None},
    },
    "types": {"types of locks, one node": {"Redisson": None, "FairLock": "Redisson"}},
    "zookeeper": {"where": {manual.NATIVE_LOCK: None, "kazoo": None}},
    "sql": {server: dict.fromkeys(manual.SQL_ROW_LABELS) for server in ("PostgreSQL", "MariaDB")},
    "ways": {"ways": {manual.PLAIN_CONNECTION: None, "TLS": None}},
}
"""The rows to fake, as ``{part: {table: {row: its peer}}}``."""
REPLICA_ROWS = {
    readme_figures.REPLICA_LOCK: {"redis-py + WAIT": 3000, "Lock": 2100},
    readme_figures.REPLICA_TRANSACTION: {"redis-py + WAIT": 210, "transaction": 420},
    readme_figures.REPLICA_STOCK: {"script + WAIT": 900, "Stock.take": 800},
}


def overview():
    results = json.loads((RECORDED / "overview.json").read_text(encoding="utf-8"))
    installed = {"name": "after install()", "kind": "ours", "value": 300, "text": "300; 40% fair"}
    readme_figures.section(results, readme_figures.LOCK_SALES)["rows"].insert(2, installed)

    rows = [
        {"name": "redis-py", "kind": "peer", "value": 3000, "text": "3,000; 0% fair"},
        {"name": "after install()", "kind": "ours", "value": 3300, "text": "3,300; 20% fair"},
        {"name": "Lock", "kind": "ours", "value": 2000, "text": "2,000; 99% fair"},
    ]
    results["sections"].append({"title": "Sales per second on loopback, under a lock", "rows": rows})

    rows = [
        {"name": "redis-py", "kind": "peer", "value": 1000, "text": "1,000; p99 600 ms"},
        {"name": "after install()", "kind": "ours", "value": 1200, "text": "1,200; p99 300 ms"},
        {"name": "Lock", "kind": "ours", "value": 1300, "text": "1,300; p99 200 ms"},
    ]
    results["sections"].append({"title": "Sales per second of 1,000 items, +0.5 ms RTT", "rows": rows})

    for title, names in REPLICA_ROWS.items():
        for network, scale in (readme_figures.WITH_RTT, 1), (readme_figures.ON_LOOPBACK, 10):
            rows = [
                {"name": name, "kind": kind, "value": scale * value, "text": ""}
                for kind, (name, value) in zip(("peer", "ours"), names.items(), strict=True)
            ]
            results["sections"].append({"title": title.format(network), "rows": rows})
    return results


def features():
    times = {"after install()": 80, "Lock": 70}
    column = {name: {"speed": 7.7, "us": [us] * 3, "peer_us": [150] * 3} for name, us in times.items()}
    return {"interfaces": {each.title: column for each in COLUMNS}, "starts": {"a start": {"speed": 7.7}}}


def row(name, peer):
    is_reference = name in (
        manual.PLAIN_LOCK,
        manual.NATIVE_LOCK,
        manual.NATIVE_REDLOCK,
        manual.PLAIN_CONNECTION,
    )
    figures = {
        "row": name,
        "p50_us": 99 if is_reference else 1e6 / 77_777,
        "sales": 77_777,
        "share": 0.5,
        "tail": 1,
        "requests": 5.25,
        "wait_p99_ms": 1200.4,
        "timeouts": 3,
        "renewals_rate": 777,
        "cpu_percent": 1,
        "nodes_percent": 5,
        "nodes": 5,
    }
    figures["per_pass"] = [dict(figures)] * 3
    return figures | {"peer": peer, "speed_redisson": 1} if peer else figures


def write_results(folder):
    """Write the files that a finished run leaves in its results folder."""
    folder.mkdir()
    parts = {
        **dict.fromkeys(manual.OVERVIEWS, overview()),
        "features": features(),
        "switch": {"clients": {"plain": {"install()": 7.7}, "subclass": {"install()": 7.7}}},
        "fleet": {"fleet": [{"unmigrated": "redis-py, sleep=0.005", "migrated": "Lock", "share": 0.77}]},
        "server": {
            "rows": {f"server: {name}": {"instructions": 130_000} for name in manual.SERVER_ROW_LABELS}
        },
    }
    for part, tables in ROWS.items():
        scenarios = [
            {"title": title, "rows": [row(*each) for each in rows.items()]} for title, rows in tables.items()
        ]
        parts[part] = {"head": overview()["head"], "scenarios": scenarios}

    for part, results in parts.items():
        (folder / f"{part}.json").write_text(json.dumps(results))
    (folder / "workers.svg").write_text("the new plot")
