"""The pure engine's prepared commands are packed like their words."""

import pytest

from redbolt._pure.resp import PREPARED
from redbolt._redis.commands import COMMANDS
from redbolt._redis.packing import pack_command


@pytest.mark.parametrize("length", [0, 255, 256])
@pytest.mark.parametrize("long_one", range(3))
def test_each_variant_is_packed_like_its_words(length, long_one):
    arguments = [b"%%d %d" % number for number in range(32)]
    arguments[long_one] = b"x" * length

    for command in COMMANDS:
        for variant, pack in zip(command.variants, PREPARED[command.index].packers, strict=True):
            if not any(isinstance(part, int) and part < 0 for part in variant):
                words = [arguments[part] if isinstance(part, int) else part for part in variant]
                assert pack(arguments) == pack_command(words)
