"""Keeps pickles compatible between old and new versions after attributes have been renamed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

__all__ = ["with_former_names", "without_former_names"]

_ADDED_NAMES_KEY: Final = "_added_former_names"


def with_former_names(owner: object, state: dict[str, Any], former: Mapping[str, str]) -> dict[str, Any]:
    """Add each renamed attribute to the state under its former name, unless a subclass uses that name.

    Args:
        owner: the object that is pickled.
        state: its attributes.
        former: maps current names to former names.
    """
    added = {old: state[new] for new, old in former.items() if new in state and not hasattr(owner, old)}
    return {**state, **added, _ADDED_NAMES_KEY: tuple(added)}


def without_former_names(state: dict[str, Any], former: Mapping[str, str]) -> dict[str, Any]:
    """Convert a state pickled by this or an earlier version to the current attribute names."""
    if former.keys().isdisjoint(state):
        current = {old: new for new, old in former.items()}
        return {current.get(name, name): value for name, value in state.items()}

    added = {_ADDED_NAMES_KEY, *state.get(_ADDED_NAMES_KEY, ())}
    return {name: value for name, value in state.items() if name not in added}
