"""Which braces in the name of a rate limiter are filled in from the arguments of a call."""

from types import SimpleNamespace

import pytest

from redbolt._services.limiter.names import name_builder


def login(user, place="web"):
    pass


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("login:{user}:{place}", "login:ann:web"),
        ("{shop}:{user}", "{shop}:ann"),
        ("{shop:1}{42}{a-b}{}:{user!r:>6}", "{shop:1}{42}{a-b}{}: 'ann'"),
        ("{{shop}}:{{{user}}}", "{shop}:{ann}"),
        ("}:{user[0]}:{", "}:a:{"),
    ],
)
def test_parameters_are_filled_in_and_other_braces_stay(name, expected):
    make = name_builder(name, login)

    assert make(("ann",), {}) == expected
    assert make((), {"user": "ann"}) == expected


def test_name_without_parameter_fields_is_not_formatted():
    for name in ("login", "{shop}:login", "{{user}}", "{users}", "{", b"login:{user}"):
        assert name_builder(name, login) is None
    assert name_builder("{shop}", dict) is None


def test_field_is_filled_from_kwargs_only_if_the_keyword_is_passed():
    make = name_builder("{shop}:{user}", lambda **kwargs: None)

    assert make((), {"user": "ann"}) == "{shop}:ann"
    assert make((), {}) == "{shop}:{user}"


def test_argument_that_formats_as_a_memory_address_is_refused():
    assert name_builder("login:{user.id}", login)((SimpleNamespace(id=7),), {}) == "login:7"

    with pytest.raises((TypeError, ValueError), match=r"user\.id"):
        name_builder("login:{user}", login)((object(),), {})
