"""A flash sale under gunicorn: buyers reserve a chair and pay, and a worker copies the log to SQLite."""

import json
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

import redis

import redbolt
from redbolt.local import LocalNodes

CHAIRS, LIMIT = 50, 2  # in all, and for each customer
TTL = 2  # seconds that a cart is reserved; a real shop gives minutes
LOG = "stock-log"

# ---- the shop ----


def charge(order: str, card: str) -> bool:
    """Stands for a payment provider. It gets the order as its idempotency key, so it charges once."""
    time.sleep(0.01)
    return card == "good"


def reserve(stock: redbolt.Stock, order: str, customer: str) -> str:
    stock.reserve({"chair": 1}, id=order, ttl=TTL, customer=customer, limit=LIMIT)
    return "reserved"


def pay(stock: redbolt.Stock, order: str, card: str) -> str:
    stock.extend(order, "10m")  # raises if the cart has expired, before any money moves
    if not charge(order, card):
        stock.cancel(order)
        return "declined"
    stock.confirm(order)  # raises if the payment took over ten minutes: a real shop then refunds it
    return "paid"


def shop(url: str) -> WSGIApplication:
    """The application of each gunicorn worker."""
    stock = redbolt.Stock(url, log=LOG)

    def application(request: WSGIEnvironment, respond: StartResponse) -> list[bytes]:
        view = {"/reserve": reserve, "/pay": pay}[request["PATH_INFO"]]
        try:
            status, answer = "200 OK", view(stock, **json.load(request["wsgi.input"]))
        except redbolt.OverLimit:
            status, answer = "403 Forbidden", "over the limit"
        except redbolt.OutOfStock:
            status, answer = "409 Conflict", "sold out"
        except redbolt.OrderEnded as error:
            status, answer = "410 Gone", error.state
        except (redbolt.OutcomeUnknown, redbolt.NodesUnavailable):
            status, answer = "503 Service Unavailable", "try again"  # safe, since the order has an id
        respond(status, [("Content-Type", "text/plain")])
        return [answer.encode()]

    return application


# ---- the worker that fills the database ----

SCHEMA = """
CREATE TABLE changes (event TEXT, order_id TEXT, customer TEXT, article TEXT, quantity INTEGER);
CREATE TABLE position (last_id TEXT);
INSERT INTO position VALUES ('0');
"""


def copy_log(client: redis.Redis, database: sqlite3.Connection) -> bool:
    """Copy the next entries of the log, exactly once wherever it crashes. Returns whether there were any."""
    (last_id,) = database.execute("SELECT last_id FROM position").fetchone()
    streams = client.xread({LOG: last_id}, count=100, block=100)
    if not streams:
        return False
    with database:  # one transaction: the rows and the position are stored together, or not at all
        for last_id, entry in streams[0][1]:
            for line in json.loads(entry["cart"]).items():
                row = entry["event"], entry["id"], entry["customer"], *line
                database.execute("INSERT INTO changes VALUES (?, ?, ?, ?, ?)", row)
            database.execute("UPDATE position SET last_id = ?", [last_id])
    client.xtrim(LOG, minid=last_id, approximate=False)  # only what the database has
    return True


# ---- the buyers ----


def buyers(port: int, stock: redbolt.Stock) -> dict[str, str]:
    """Buy until all chairs are sold. Returns the last answer for each order."""
    told: dict[str, str] = {}

    def post(path: str, order: str, **form: str) -> str:
        told[order] = "try again"
        while told[order] == "try again":
            with closing(HTTPConnection("127.0.0.1", port)) as connection:
                connection.request("POST", path, json.dumps({"order": order, **form}))
                told[order] = connection.getresponse().read().decode()
        return told[order]

    def buy(customer: str, card: str = "good") -> str:
        order = str(uuid.uuid4())
        answer = post("/reserve", order, customer=customer)
        return post("/pay", order, card=card) if answer == "reserved" else answer

    while buy("reseller") != "over the limit":
        pass
    abandoned = [f"abandoned-{number}" for number in range(10)]
    for order in abandoned:
        post("/reserve", order, customer=f"owner of {order}")
    with ThreadPoolExecutor(20) as crowd:
        list(crowd.map(buy, [f"early-{number}" for number in range(100)], ["bad", *["good"] * 4] * 20))
    time.sleep(TTL)  # the abandoned carts expire, with no job that sweeps them
    while stock.available("chair"):
        buy(f"late-{len(told)}")
    for order in abandoned:
        post("/pay", order, card="good")  # too late
    return told


def sale(url: str, database: sqlite3.Connection) -> dict[str, str]:
    """Run the shop, the buyers and the worker. Returns what the buyers were told."""
    stock = redbolt.Stock(url, log=LOG)
    stock.add({"chair": CHAIRS}, id="delivery-1")
    database.executescript(SCHEMA)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        command = [
            sys.executable, "-m", "gunicorn", f"web_shop:shop({url!r})", "--workers", "4",
            "--bind", f"fd://{listener.fileno()}", "--chdir", str(Path(__file__).parent),
            "--log-level", "warning", "--no-control-socket",
        ]  # fmt: skip
        server = subprocess.Popen(command, pass_fds=[listener.fileno()])
    try:
        with redis.Redis.from_url(url, decode_responses=True) as client, ThreadPoolExecutor(1) as pool:
            buying = pool.submit(buyers, port, stock)
            while not buying.done():
                copy_log(client, database)
            while copy_log(client, database):
                pass
        return buying.result()
    finally:
        server.terminate()
        server.wait()


def main() -> None:
    with (
        LocalNodes() as nodes,
        tempfile.TemporaryDirectory() as folder,
        closing(sqlite3.connect(Path(folder, "shop.db"))) as database,
    ):
        told = Counter(sale(nodes[0].url, database).values())
        chairs = dict(database.execute("SELECT event, SUM(quantity) FROM changes GROUP BY event"))
        print("buyers were told:", ", ".join(f"{count} {answer}" for answer, count in sorted(told.items())))
        print(f"SQLite: {chairs['add']} chairs added, {chairs['confirm']} sold, {chairs['expire']} expired")
        print(f"chairs left: {redbolt.Stock(nodes[0].url).available('chair')}")
        redbolt.close()


if __name__ == "__main__":
    main()
