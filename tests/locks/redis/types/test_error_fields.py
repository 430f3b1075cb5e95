"""Exception attributes have defaults, and keep their values when the exception is pickled or proxied."""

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


def ray_style_proxy(original):
    """Wrap an error as Ray does, in a subclass that looks up missing attributes on the original."""
    members = {"__init__": lambda self: None, "__getattr__": lambda self, name: getattr(original, name)}
    return type("Forwarded", (type(original),), members)()


@each_field
def test_error_field_survives_proxying_and_pickling(kind, name, default, value):
    error = kind("message")
    assert vars(error)[name] == getattr(ray_style_proxy(error), name) == default
    setattr(error, name, value)
    assert getattr(ray_style_proxy(error), name) == getattr(pickle.loads(pickle.dumps(error)), name) == value


@each_field
def test_error_field_has_its_default_on_the_class_and_in_old_pickles(kind, name, default, value):
    error = kind("message")
    delattr(error, name)  # pickles from earlier releases lack this attribute
    assert vars(pickle.loads(pickle.dumps(error)))[name] == getattr(kind, name) == default


def test_error_classes_define_defaults_only_as_descriptors():
    kinds = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)]
    members = [(name, value) for kind in kinds for name, value in vars(kind).items()]
    assert not [name for name, value in members if name[0] != "_" and not hasattr(value, "__get__")]


def test_error_subclass_that_does_not_call_super_init_gets_default_field_values():
    class WithoutBaseInit(redbolt.RateLimited):
        def __init__(self):
            self.retry_after = 3.0

    assert WithoutBaseInit().headers == {"Retry-After": "3"}


def test_errors_do_not_share_a_mutable_default():
    redbolt.OutOfStock().short["chair"] = 1
    assert redbolt.OutOfStock().short == {}


def test_error_subclass_keeps_its_own_field_values():
    class CustomRateLimited(redbolt.RateLimited):
        retry_after = 60.0
        limit = property(lambda self: 5)

        def __init__(self):
            self.remaining = 2
            super().__init__("slow down")

    error = CustomRateLimited()
    assert (error.retry_after, error.limit, error.remaining, error.reset_after) == (60.0, 5, 2, 0.0)
