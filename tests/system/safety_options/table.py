"""The cells of the table: each path with each option that has a meaning on it, for threads and tasks."""

from __future__ import annotations

from typing import NamedTuple

from tests.support.actors import APIS
from tests.system.safety_options import grants, prolongations, wrappers
from tests.system.safety_options.exceptions import LIMITS, REJECTED, WARNED, find
from tests.system.safety_options.options import OPTIONS
from tests.system.safety_options.path import Path

PATHS = [*grants.PATHS, *prolongations.PATHS, *wrappers.PATHS]


class Cell(NamedTuple):
    option: str
    path: Path
    api: str

    @property
    def inputs(self) -> dict[str, object]:
        """CI runs each of these values once; see `tests.support.selection`."""
        inputs = {"option": (self.option, self.api), "path": self.path.title}
        if self.option == "replicas" and self.path in prolongations.PATHS:
            inputs["prolonged with replicas"] = str(self.path)
        return inputs

    def __str__(self) -> str:
        return f"{self.option}-{self.path}-{self.api}"


def cells_in(table: dict) -> list[Cell]:
    """The cells that have an entry in a table of exceptions."""
    return [cell for cell in CELLS if find(table, cell.option, cell.path)]


CELLS = [
    Cell(option, path, api) for option in OPTIONS for path in PATHS if option in path.options for api in APIS
]
_EXCEPTIONS = {cell for table in (REJECTED, WARNED, LIMITS) for cell in cells_in(table)}
COVERED = [cell for cell in CELLS if cell not in _EXCEPTIONS]
