"""Three hosts have the same crontab. The nightly report is sent once; when it fails, another host tries."""

import threading
from datetime import UTC, datetime

import redbolt
from redbolt.local import LocalNodes

HOSTS = ("ada", "bob", "cat")


def main() -> None:
    with LocalNodes() as nodes:
        url = nodes[0].url
        seen: list[str] = []
        on_time = threading.Barrier(len(HOSTS))
        now = datetime.now(UTC)
        daily = f"{now.minute} {now.hour} * * *"  # this schedule is due now; a real one might be "0 2 * * *"

        @redbolt.once(url, "report", cron=daily, tz="UTC", otherwise="nothing to do")
        def report(host: str) -> str:
            seen.append(host)
            if len(seen) == 1:
                raise OSError("the disk is full")
            return "sent the report"

        def cron(host: str) -> None:
            on_time.wait()
            for _ in range(2):  # the scheduler retries once
                try:
                    print(f"{host}: {report(host)}")
                except OSError as error:
                    print(f"{host}: failed, {error}")

        threads = [threading.Thread(target=cron, args=(host,)) for host in HOSTS]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(f"runs: {len(seen)}, of which one failed")
        redbolt.close()


if __name__ == "__main__":
    main()
