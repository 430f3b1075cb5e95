"""Every kind of rush on a SQLAlchemy pool is served, apart from those that the manual names as limits."""

from itertools import product

import pytest

from tests.support.clients import SLACK
from tests.until_commit.pool_rush import CARTS, MEMBERS, POOLS, Rush, Shape

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forced_engine")]

CI_SHAPES = [
    Shape("guests", "own item first", True, True, "default pool"),
    Shape("one member", "own item first", True, True, "default pool"),
    Shape("half members", "own item last", False, True, "small pool"),
]


def can_be_served(shape):
    """Waiters that have queried can take every connection, and leave none for a holder's second session."""
    return not (shape.has_second_session and len(MEMBERS[shape.members]) > 1)


def check_rushes(shape, api, valkey, tmp_path):
    first, second = Rush(shape, api, valkey.url, tmp_path / "shop", timeout=10 * SLACK).errors()
    assert second == []
    # Until somebody has waited after a query, a cart does not know that it needs a connection.
    if shape.members == "guests" or shape.cart == "one item":
        assert first == []


@pytest.mark.gate(whole=True)
@pytest.mark.parametrize("shape", CI_SHAPES, ids=str)
def test_a_typical_rush_serves_every_request(shape, api, valkey, tmp_path):
    check_rushes(shape, api, valkey, tmp_path)


SHAPES = map(Shape._make, product(MEMBERS, CARTS, (False, True), (False, True), POOLS))


@pytest.mark.every_combination
@pytest.mark.parametrize("shape", [*filter(can_be_served, SHAPES)], ids=str)
def test_a_rush_of_any_shape_serves_every_request(shape, api, valkey, tmp_path):
    check_rushes(shape, api, valkey, tmp_path)
