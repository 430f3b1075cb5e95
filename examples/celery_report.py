"""A broker delivers a nightly task four times, to two Celery workers. The report is sent once."""

import os
import subprocess
import sys
import time

import redis
from celery import Celery

import redbolt
from redbolt.local import LocalNodes

URL = os.environ.get("SHOP_REDIS", "redis://localhost:6379")
DELIVERIES = 4
app = Celery("report", broker=URL)


@redbolt.once(URL, "report", cron="0 2 * * *", tz="UTC", otherwise="skipped")
def report() -> str:
    return "sent"


# redbolt.NodesUnavailable is a redis.ConnectionError too.
@app.task(ignore_result=True, autoretry_for=(redis.ConnectionError, redis.TimeoutError), retry_backoff=True)
def send_report() -> None:
    redis.Redis.from_url(URL).rpush("outcomes", report())


def main() -> None:
    with LocalNodes() as nodes:
        there = {
            "cwd": os.path.dirname(os.path.abspath(__file__)),
            "env": {**os.environ, "SHOP_REDIS": nodes[0].url},
        }
        worker = [
            sys.executable,
            "-m",
            "celery",
            "-A",
            "celery_report",
            "worker",
            "--pool",
            "solo",
            "-l",
            "error",
        ]
        workers = [subprocess.Popen([*worker, "-n", name], **there) for name in ("one", "two")]
        shop = redis.Redis.from_url(nodes[0].url, decode_responses=True)
        try:
            with Celery("report", broker=nodes[0].url) as client:
                for _ in range(DELIVERIES):
                    client.send_task("celery_report.send_report")
            while shop.llen("outcomes") < DELIVERIES:
                time.sleep(0.05)
        finally:
            for process in workers:
                process.terminate()
            for process in workers:
                process.wait()
        print(f"{DELIVERIES} deliveries: {sorted(shop.lrange('outcomes', 0, -1))}")


if __name__ == "__main__":
    main()
