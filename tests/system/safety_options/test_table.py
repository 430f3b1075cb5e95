"""On each path that gains or prolongs a lease, a safety option works, is rejected, or gets a warning.

If it does none of these, the manual must name the limit.
"""

from contextlib import closing

import pytest

from tests.support.actors import Actors
from tests.system.safety_options.exceptions import LIMITS, REJECTED, WARNED, find
from tests.system.safety_options.options import OPTIONS, Ignored
from tests.system.safety_options.scene import Scene
from tests.system.safety_options.servers import Time
from tests.system.safety_options.table import COVERED, cells_in

pytestmark = [pytest.mark.every_combination, pytest.mark.heavy, pytest.mark.usefixtures("forced_engine")]


@pytest.fixture
def scene(cell, engine_kind, valkeys, replicated, clock, untimed_turns):
    nodes = replicated if cell.option == "replicas" else valkeys
    with (
        OPTIONS[cell.option](nodes, Time(clock)) as option,
        closing(Actors(cell.api, engine_kind)) as actors,
        Scene(option, actors, valkeys[4].url) as scene,
    ):
        yield scene


def expected_text(table, cell, scene):
    return find(table, cell.option, cell.path).format(argument=next(iter(scene.option.arguments)))


def sample(cells):
    """Leave all but the first cell of each option to the nightly tests."""
    first = {cell.option: cell for cell in reversed(cells)}
    return [
        pytest.param(cell, marks=() if first[cell.option] is cell else pytest.mark.slow) for cell in cells
    ]


@pytest.mark.parametrize("cell", COVERED, ids=str)
def test_option_covers_the_path(cell, scene):
    scene.run(cell.path.run)


@pytest.mark.parametrize("cell", sample(cells_in(REJECTED)), ids=str)
def test_unsupported_option_is_rejected(cell, scene):
    with pytest.raises((TypeError, ValueError), match=expected_text(REJECTED, cell, scene)):
        scene.run(cell.path.run)


@pytest.mark.parametrize("cell", sample(cells_in(WARNED)), ids=str)
def test_option_without_effect_gets_a_warning(cell, scene, caplog):
    scene.promise = lambda claim: None
    scene.run(cell.path.run)
    assert expected_text(WARNED, cell, scene) in caplog.text


@pytest.mark.parametrize("cell", sample(cells_in(LIMITS)), ids=str)
def test_exempt_cell_still_has_its_limit(cell, scene):
    """If this fails because the option now works, remove the limit here and in the manual."""
    with pytest.raises(Ignored):
        scene.run(cell.path.run)
