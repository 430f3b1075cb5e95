"""The fields of the errors: their defaults, and their values in another process."""

import pickle

import pytest

import redbolt
from redbolt import errors

FIELDS = [
    (redbolt.TransactionConflict, "key", "", "stock"),
    (redbolt.OutOfStock, "short", {}, {"chair": 1}),
    (redbolt.OverLimit, "short", {}, {"chair": 1}),
    (redbolt.OrderEnded, "state", "unknown", "expired"),
    (redbolt.RateLimited, "retry_after", 0.0, 1.5),
    (redbolt.RateLimited, "limit", 0, 10),
    (redbolt.RateLimited, "remaining", 0, 3),
    (redbolt.RateLimited, "reset_after", 0.0, 2.5),
]
each_field = pytest.mark.parametrize(("kind", "name", "default", "value"), FIELDS)


def forwarded(original):
    """An error as Ray hands it over: of a subclass that asks the original for what it lacks."""
    members = {"__init__": lambda self: None, "__getattr__": lambda self, name: getattr(original, name)}
    return type("Forwarded", (type(original),), members)()


@each_field
def test_a_field_arrives_in_a_forwarded_error_and_in_a_pickle(kind, name, default, value):
    error = kind("message")
    assert vars(error)[name] == getattr(forwarded(error), name) == default
    setattr(error, name, value)
    assert getattr(forwarded(error), name) == getattr(pickle.loads(pickle.dumps(error)), name) == value


@each_field
def test_the_class_and_a_pickle_without_the_field_have_the_default(kind, name, default, value):
    error = kind("message")
    delattr(error, name)  # as in the pickles of earlier releases
    assert vars(pickle.loads(pickle.dumps(error)))[name] == getattr(kind, name) == default


def test_no_error_class_has_a_plain_default():
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)]
    members = [(name, value) for kind in kinds for name, value in vars(kind).items()]
    assert not [name for name, value in members if name[0] != "_" and not hasattr(value, "__get__")]


def test_a_subclass_that_skips_the_constructor_has_the_defaults():
    class Fake(redbolt.RateLimited):
        def __init__(self):
            self.retry_after = 3.0

    assert Fake().headers == {"Retry-After": "3"}


def test_errors_do_not_share_a_default():
    redbolt.OutOfStock().short["chair"] = 1
    assert redbolt.OutOfStock().short == {}


def test_a_subclass_keeps_its_own_values():
    class Slow(redbolt.RateLimited):
        retry_after = 60.0
        limit = property(lambda self: 5)

        def __init__(self):
            self.remaining = 2
            super().__init__("slow down")

    error = Slow()
    assert (error.retry_after, error.limit, error.remaining, error.reset_after) == (60.0, 5, 2, 0.0)
