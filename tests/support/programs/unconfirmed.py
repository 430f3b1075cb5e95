"""Programs that end right after a release for whose reply they do not wait."""

import asyncio

import redbolt
import redbolt.asyncio
from tests.support.programs import main


def threads(url, engine):
    with redbolt.Lock(url, "name", engine=engine, confirm_release=False):
        pass


def tasks(url, engine):
    async def block():
        async with redbolt.asyncio.Lock(url, "name", engine=engine, confirm_release=False):
            pass

    asyncio.run(block())


if __name__ == "__main__":
    main({"threads": threads, "tasks": tasks})
