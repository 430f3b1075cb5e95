"""Keeps passwords out of click's usage errors, which quote an argument that they cannot place."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

import click

from redbolt._cli.parameters import Url
from redbolt._redis.clients.url_typos import fold_to_ascii

__all__ = ["MaskingGroup"]

_ARGUMENTS_META_KEY = "redbolt.arguments"


class MaskingGroup(click.Group):
    """Masks a misplaced URL in usage errors, as after a forgotten ``--node`` or a space in the URL."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[_ARGUMENTS_META_KEY] = arguments = tuple(args)
        with _masking(arguments):
            return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        with _masking(ctx.meta[_ARGUMENTS_META_KEY]):
            return super().invoke(ctx)


@contextmanager
def _masking(arguments: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except click.UsageError as error:
        if isinstance(getattr(getattr(error, "param", None), "type", None), Url):
            raise  # the message has no part of the URL, but may have an example that looks like it
        message = error.format_message()
        for text in _quotable_texts(arguments):
            if _may_have_password(fold_to_ascii(text).lower()):
                message = message.replace(text, "***").replace(repr(text), "***")
        if message != error.format_message():
            advice = "give a server's URL as one argument after the subcommand, as in --node 'URL'"
            # Spaces may have split a password into several arguments.
            message = re.sub(r"(?s)(extra arguments) \(.*", r"\1", message)
            raise click.UsageError(f"{message} ({advice})", error.ctx) from None
        raise


def _quotable_texts(arguments: Sequence[str]) -> Iterator[str]:
    """Yield each argument, and both parts of ``--name=value``. Skip a schedule, such as ``@daily``."""
    for previous, argument in pairwise(("", *arguments)):
        parts = argument.split("=", 1)
        is_schedule = "--cron" in (previous, parts[0]) and re.fullmatch(r"(--cron=)?@[\w ]*", argument)
        if not is_schedule:
            yield from (argument, *parts)


def _may_have_password(text: str) -> bool:
    return "@" in text or "password=" in text or "//" in text or ("/" in text and "passw" in text)
