# The commands of redbolt._redis.commands, prepared for packing: adjacent constant bytes are joined.

from redbolt._redis import commands

cdef PreparedCommand prepared[MOST_COMMANDS]
cdef list _constants = []  # owns the bytes that chunks point to

cdef enum:
    OK = 0
    FLAG = 1
    GONE = 2
    SAME = 3
    TEXT = 4
    TTL = 5

cdef int ACQUIRE = commands.ACQUIRE.index
cdef int RELEASE = commands.RELEASE.index
cdef int ASK_TTL = commands.TTL.index


cdef int load_commands() except -1:
    cdef PreparedCommand* p
    cdef Variant* f
    if len(commands.COMMANDS) > MOST_COMMANDS:
        raise ValueError("there are too many commands")
    for command in commands.COMMANDS:
        p = &prepared[command.index]
        p.decoder = command.decoder
        p.native = command.native
        p.writes = command.writes
        p.deletes = command.deletes
        p.tries = command.tries
        p.argument_count = command.argument_count
        p.packed_argument = command.packed_argument
        p.undo = command.undo
        p.after = command.after
        p.variants = len(command.variants)
        for i, words in enumerate(command.variants):
            f = &p.variant[i]
            f.words = <int>len(words) - (p.packed_argument > 0)
            joined = b"" if p.packed_argument else b"*%d\r\n" % len(words)  # else `pack` counts the words
            for word in words:
                if isinstance(word, int):
                    add_chunk(f, CONSTANT, joined)
                    add_chunk(f, word if word >= 0 else PACKED, b"")
                    joined = b"\r\n"
                else:
                    joined += b"$%d\r\n%b\r\n" % (len(word), word)
            if not p.packed_argument:
                add_chunk(f, CONSTANT, joined)
    return 0


cdef int add_chunk(Variant* variant, int argument, bytes constant) except -1:
    if variant.chunks >= MOST_CHUNKS:
        raise ValueError("a variant has too many parts")
    cdef Chunk* chunk = &variant.chunk[variant.chunks]
    _constants.append(constant)
    chunk.argument = argument
    chunk.bytes = constant
    chunk.length = <int>len(constant)
    variant.chunks += 1
    return 0


load_commands()


cdef bint add_length(Text* text, char kind, size_t length) noexcept nogil:
    """Append a line such as "$17". snprintf would take a tenth of the row "take" of the meter."""
    cdef char[24] line
    cdef size_t start = sizeof(line) - 2
    line[start] = c'\r'
    line[start + 1] = c'\n'
    while True:
        start -= 1
        line[start] = <char>(c'0' + length % 10)
        length //= 10
        if length == 0:
            break
    start -= 1
    line[start] = kind
    return text_add(text, &line[start], sizeof(line) - start)


cdef bint pack(Text* text, int command, int variant, const Bytes* arg) noexcept nogil:
    """Append one command to ``text``. The length line of each argument is written here."""
    cdef const Variant* f = &prepared[command].variant[variant]
    cdef const Chunk* chunk
    cdef const Bytes* a
    cdef int i
    cdef uint32_t more
    if prepared[command].packed_argument:
        a = &arg[prepared[command].packed_argument]
        memcpy(&more, a.bytes, 4)
        if not add_length(text, c'*', <size_t>(f.words + more)):
            return False
    for i in range(f.chunks):
        chunk = &f.chunk[i]
        if chunk.argument == CONSTANT:
            if not text_add(text, chunk.bytes, chunk.length):
                return False
            continue
        if chunk.argument == PACKED:
            a = &arg[prepared[command].packed_argument]
            if not text_add(text, a.bytes + 4, a.length - 4):
                return False
            continue
        a = &arg[chunk.argument]
        if not (add_length(text, c'$', <size_t>a.length) and text_add(text, a.bytes, a.length)):
            return False
    return True


cdef PackedCommand* pack_undo(int command, const Bytes* arg, uint64_t tag, int64_t expires_ns) noexcept nogil:
    """Pack a command in the variant that works on every node, to be kept."""
    cdef Text text
    cdef PackedCommand* packed
    memset(&text, 0, sizeof(text))
    if not pack(&text, command, prepared[command].variants - 1, arg):
        text_free(&text)
        return NULL
    packed = <PackedCommand*>malloc(sizeof(PackedCommand) + text.length)
    if packed != NULL:
        packed.refs = 1
        packed.command = command
        packed.tag = tag
        packed.replaces = packed.failed = packed.repeat_ns = 0
        packed.key_hash = rb_hash(arg[0].bytes, arg[0].length)
        packed.expires_ns = expires_ns
        packed.length = text.length
        memcpy(packed.bytes, text.bytes, text.length)
    text_free(&text)
    return packed
