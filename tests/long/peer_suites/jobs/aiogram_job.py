"""aiogram: a bot's handlers for one user run one after the other, those for two users at the same time."""

# mypy: disable-error-code="import-not-found, import-untyped"

from __future__ import annotations

import asyncio
from datetime import UTC, datetime

from aiogram import Bot, Dispatcher
from aiogram.fsm.context import FSMContext
from aiogram.fsm.storage.redis import RedisStorage
from aiogram.types import Chat, Message, Update, User

BOT = Bot("42:token")
MESSAGES = 25


def update(number: int, user: int) -> Update:
    sender = User(id=user, is_bot=False, first_name="Ada")
    chat = Chat(id=user, type="private")
    message = Message(message_id=number, date=datetime.now(UTC), chat=chat, from_user=sender, text="hello")
    return Update(update_id=number, message=message)


async def test_no_message_of_a_user_is_lost(url: str) -> None:
    storage = RedisStorage.from_url(url)
    dispatcher = Dispatcher(storage=storage, events_isolation=storage.create_isolation())

    @dispatcher.message()
    async def count(_: Message, state: FSMContext) -> None:
        seen = (await state.get_data()).get("seen", 0)
        await asyncio.sleep(0.001)
        await state.update_data(seen=seen + 1)

    async with asyncio.timeout(20):
        updates = [update(number, user) for number in range(MESSAGES) for user in (1, 2)]
        await asyncio.gather(*(dispatcher.feed_update(BOT, one) for one in updates))
        for user in (1, 2):
            context = dispatcher.fsm.get_context(BOT, chat_id=user, user_id=user)
            assert await context.get_data() == {"seen": MESSAGES}
    await storage.close()


async def test_two_users_do_not_wait_for_each_other(url: str) -> None:
    storage = RedisStorage.from_url(url)
    dispatcher = Dispatcher(storage=storage, events_isolation=storage.create_isolation())
    both = asyncio.Barrier(2)

    @dispatcher.message()
    async def meet(_: Message) -> None:
        await both.wait()

    async with asyncio.timeout(20):
        await asyncio.gather(*(dispatcher.feed_update(BOT, update(1, user)) for user in (1, 2)))
    await storage.close()
