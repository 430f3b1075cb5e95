"""The pure engine's prepared commands encode to the same bytes as `pack_command`."""

import pytest

from redbolt._redis.protocol.commands import COMMANDS
from redbolt._redis.protocol.packing import pack_command
from redbolt._redis.pure.resp import PREPARED


@pytest.mark.parametrize("length", [0, 255, 256])
@pytest.mark.parametrize("long_index", range(3))
def test_prepared_variants_encode_to_the_same_bytes_as_pack_command(length, long_index):
    arguments = [b"%%d %d" % number for number in range(32)]
    arguments[long_index] = b"x" * length

    for command in COMMANDS:
        for variant, pack in zip(command.variants, PREPARED[command.index].packers, strict=True):
            if not any(isinstance(part, int) and part < 0 for part in variant):
                argv = [arguments[part] if isinstance(part, int) else part for part in variant]
                assert pack(arguments) == pack_command(argv)
