"""A container for a queue's waiters, with constant-time removal from any position."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from redbolt._base.interpreter import has_gil

__all__ = ["new_waiter_list"]


class _WaiterList(OrderedDict[Any, None]):
    """An ordered set with the deque methods that the wait queue uses. `remove` raises KeyError for a missing
    item.
    """

    append = OrderedDict.setdefault
    remove = OrderedDict.__delitem__

    def __repr__(self) -> str:
        return repr(list(self))

    def __getitem__(self, end: int) -> Any:
        """Return the first item for index 0, or the last item for index -1."""
        while True:
            try:
                for item in reversed(self) if end else self:
                    return item
                raise IndexError(end)
            except RecursionError:
                raise
            except RuntimeError:
                pass  # another thread has changed the list

    def extendleft(self, items: Iterable[Any]) -> None:
        for item in items:
            self[item] = None
            with suppress(KeyError):  # another thread removed the item
                self.move_to_end(item, last=False)


# OrderedDict methods are atomic only with the GIL.
new_waiter_list: Final[Callable[[], Any]] = _WaiterList if has_gil() else deque
