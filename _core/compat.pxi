# The usual case of `redbolt.compat.redis_py`; see its `_shortcuts`. All else goes to the methods of the lock.

from cpython.method cimport PyMethod_Check, PyMethod_GET_FUNCTION, PyMethod_GET_SELF


cdef bint has_method(owner, str name, function) except -1:
    """Whether neither a derived class nor a patch has replaced a method."""
    method = getattr(owner, name, None)
    return (
        PyMethod_Check(method)
        and <object>PyMethod_GET_FUNCTION(method) is function
        and <object>PyMethod_GET_SELF(method) is owner
    )


def compat_route(dict libraries not None, dict routes not None, client, for_asyncio, kind):
    """The route that `route_for` has cached for a client's present settings, or None."""
    cdef const char* forced
    if (type(client), for_asyncio) not in libraries:
        return None
    try:
        node = known_node(client)
    except (TypeError, ValueError):
        return None
    forced = getenv("REDBOLT_ENGINE")
    engine = None if forced == NULL else forced.decode("latin-1")
    return routes.get((<size_t><void*>node, kind, engine, threading.local))


def compat_token():
    """A UUID of version 4, in hexadecimal."""
    cdef bytes token = fresh_token()
    cdef char* digits = PyBytes_AS_STRING(token)
    cdef const char* variants = b"89ab"
    cdef int digit = digits[16] - c'0' if digits[16] <= c'9' else digits[16] - c'a' + 10
    digits[12] = c'4'
    digits[16] = variants[digit & 3]
    return token


cdef object compat_key(lock, stock):
    """As the lock's `_key`, without creating an encoder."""
    cdef tuple last = lock._last_key
    name = lock.name
    if last[0] is name:
        return last[1]
    client = lock.redis
    if type(name) is str and has_method(client, "get_encoder", stock.client_encoder):
        pool = client.connection_pool
        if has_method(pool, "get_encoder", stock.pool_encoder):
            settings = pool.connection_kwargs
            key = name.encode(settings.get("encoding", "utf-8"), settings.get("encoding_errors", "strict"))
            lock._last_key = name, key
            return key
    return lock._key()


def compat_attempt(lock, token, stock):
    """As the lock's `do_acquire`, but the caller undoes an interrupted attempt."""
    cdef Request r
    cdef Settings settings
    if not has_method(lock, "do_acquire", stock.do_acquire):
        return lock.do_acquire(token)
    engine = lock._engine
    votes = engine.votes()
    if type(engine) is Engine and delegate is None:
        key, timeout = compat_key(lock, stock), lock.timeout
        if timeout:
            command, extra = stock.acquire, (b"%d" % int(timeout * 1000),)
        else:
            command, extra = stock.acquire_forever, ()
        settings = Settings(lease_ms=0, drift_ns=0, node_timeout_ns=lock._limit_ns, quorum=1, command=command.index)
        (<Engine>engine).new_attempt(&r, -1)
        run_try(&r, votes, key, token, settings, extra)
    else:
        engine.attempt(votes, *lock._arguments(token))
    if <int>votes.verdict == GRANTED:
        return True
    return lock._finish_attempt(token, votes)


def compat_release(lock, token, stock):
    """As the lock's `do_release`."""
    if (
        type(token) is not bytes
        or not has_method(lock, "do_release", stock.do_release)
        or getattr(lock.lua_release, "script", None) is not stock.release_script
    ):
        lock.do_release(token)
        return
    engine = lock._engine
    votes = engine.votes()
    engine.round(votes, stock.release, compat_key(lock, stock), (token,), 1, lock._limit_ns)
    if <int>votes.verdict != GRANTED or not votes.deleted:
        lock._finish_release(token, votes)
