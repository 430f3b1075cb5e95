"""Four threads increment a counter under a five-server RedLock. One server dies, and no update is lost."""

import threading

import redbolt
from redbolt.local import LocalNodes

EACH = 50


def main() -> None:
    with LocalNodes(5) as nodes:
        lock = redbolt.RedLock([node.url for node in nodes], "lock:counter", timeout=10)
        count = 0

        def work() -> None:
            nonlocal count
            for _ in range(EACH):
                with lock:
                    before = count
                    if before == 2 * EACH:
                        nodes[0].kill()
                    count = before + 1

        threads = [threading.Thread(target=work) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(f"servers that run: {sum(node.alive for node in nodes)} of 5")
        print(f"counted: {count} of {4 * EACH}")
        redbolt.close()


if __name__ == "__main__":
    main()
