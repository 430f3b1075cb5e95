"""A `SideTable` keeps a value for as long as its object is alive."""

import weakref

from redbolt._base.weak import SideTable
from tests.support.python_calls import python_calls


class Thing:
    pass


def test_side_table_keeps_the_latest_value_per_object():
    table, first, second = SideTable(), Thing(), Thing()
    table[first] = 1
    table[first] = 2

    assert (table.get(first), table.get(second)) == (2, None)


def test_a_value_is_freed_with_its_object_and_no_python_code_runs():
    table, thing = SideTable(), Thing()
    table[thing] = Thing()
    table[thing] = Thing()
    value = weakref.ref(table.get(thing))

    with python_calls(("redbolt", "weakref")) as names:
        del thing

    assert value() is None
    assert names == []
