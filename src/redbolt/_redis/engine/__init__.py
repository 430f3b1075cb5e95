"""The engines that talk to the servers: their contract, engine selection, and the drivers."""

from redbolt._redis.engine.choice import EngineChoice, choose, engine
from redbolt._redis.engine.contract import (
    Engine,
    Event,
    LoopAdapter,
    LoopConnections,
    Renewal,
    Votes,
    WakeEvent,
)
from redbolt._redis.engine.factory import engine_for, is_slot_engine, select_engine
from redbolt._redis.engine.registry import close_engines, engines, on_close, on_idle
from redbolt._redis.engine.settings import AttemptSettings, Settings

__all__ = [
    "AttemptSettings",
    "Engine",
    "EngineChoice",
    "Event",
    "LoopAdapter",
    "LoopConnections",
    "Renewal",
    "Settings",
    "Votes",
    "WakeEvent",
    "choose",
    "close_engines",
    "engine",
    "engine_for",
    "engines",
    "is_slot_engine",
    "on_close",
    "on_idle",
    "select_engine",
]
