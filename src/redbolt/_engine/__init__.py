"""The engines that talk to the servers: their contract, engine selection, and the drivers."""

from redbolt._engine.choice import EngineChoice, choose, engine
from redbolt._engine.contract import (
    Engine,
    Event,
    LoopAdapter,
    LoopConnections,
    Renewal,
    Votes,
    WakeEvent,
)
from redbolt._engine.factory import chosen, engine_for, is_of_slot
from redbolt._engine.registry import close_engines, engines, on_close, on_idle
from redbolt._engine.settings import AttemptSettings, Settings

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
    "chosen",
    "close_engines",
    "engine",
    "engine_for",
    "engines",
    "is_of_slot",
    "on_close",
    "on_idle",
]
