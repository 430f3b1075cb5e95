"""Thirty readers find a cache empty. One of them runs the slow query, and all get its result."""

import time
from concurrent.futures import ThreadPoolExecutor

import redbolt
from redbolt.local import LocalNodes


def main(url: str) -> None:
    database, queries = {"chair": 49}, []

    @redbolt.idempotent(url, "price:{article}", keep="5m", fail_on_data_loss=False)
    def price(article: str) -> int:
        queries.append(article)
        time.sleep(0.1)
        return database[article]

    with ThreadPoolExecutor(30) as readers:
        print(f"30 readers got {set(readers.map(price, ['chair'] * 30))}, queries: {len(queries)}")
    database["chair"] = 39
    redbolt.forget_result(url, "price:chair")
    print(f"after a change: {price('chair')}, queries: {len(queries)}")


if __name__ == "__main__":
    with LocalNodes() as nodes:
        main(nodes[0].url)
