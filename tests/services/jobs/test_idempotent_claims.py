"""Two idempotent functions at the top level of a module may not share a name."""

import importlib
import runpy
import sys
from uuid import uuid4

import cloudpickle
import pytest

import redbolt

CLASH = "charge and .*refund are idempotent under the same name .* its own name"


def define(function, server="URL", name="NAME", keyword="def"):
    return f"@redbolt.idempotent({server}, {name})\n{keyword} {function}(order): return {function!r}\n"


@pytest.fixture
def header(valkey):
    return f"import redbolt\nURL = {valkey.url!r}\nNAME = '{uuid4().hex}:{{order}}'\n"


@pytest.fixture
def load(header, tmp_path, monkeypatch):
    """Return a function that writes a module, and imports or reloads it."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def load(source, module="claims_shop"):
        (tmp_path / f"{module}.py").write_text(header + source)
        importlib.invalidate_caches()
        if module in sys.modules:
            return importlib.reload(sys.modules[module])
        return importlib.import_module(module)

    yield load
    for module in ("claims_shop", "claims_other"):
        sys.modules.pop(module, None)


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_second_function_of_a_module_is_refused(load, keyword):
    with pytest.raises(ValueError, match=CLASH):
        load(define("charge") + define("refund", keyword=keyword))


def test_function_of_another_module_is_refused(load):
    load(define("charge"))
    with pytest.raises(ValueError, match=CLASH):
        load(define("refund"), "claims_other")


def test_functions_under_the_programs_own_decorator_are_refused(load):
    helper = "def payment(function): return redbolt.idempotent(URL, NAME)(function)\n"
    with pytest.raises(ValueError, match=CLASH):
        load(helper + "@payment\ndef charge(order): ...\n@payment\ndef refund(order): ...\n")


def test_with_a_server_function_each_call_of_the_second_is_refused(load):
    shop = load(define("charge", "lambda: URL") + define("refund", "lambda: URL"))
    for _ in range(2):
        assert shop.charge(1) == "charge"
        with pytest.raises(ValueError, match=CLASH):
            shop.refund(1)


def test_module_can_be_reloaded_also_after_a_rename(load):
    for function in ("charge", "charge", "refund", "charge"):
        load(define(function))


def test_unloaded_module_keeps_no_name(load):
    load(define("charge"))
    del sys.modules["claims_shop"]
    load(define("refund"), "claims_other")


def test_script_can_also_be_imported(load, caplog):
    runpy.run_path(load(define("charge")).__file__, run_name="__main__")
    assert not caplog.text


def test_script_behind_a_symlink_can_also_be_imported(load, tmp_path, caplog):
    (tmp_path / "current").symlink_to(tmp_path)
    script = tmp_path / "current" / "claims_shop.py"
    load(define("charge"))
    runpy.run_path(str(script), run_name="__main__")
    assert not caplog.text


def test_notebook_cell_can_rename_a_function(header):
    namespace = {"__name__": "__main__"}
    for function in ("charge", "refund"):
        exec(compile(header + define(function), f"<cell {function}>", "exec"), namespace)


def test_tests_can_decorate_top_level_functions_in_turn(load):
    shop = load("def charge(order): ...\ndef refund(order): ...\n")
    for function in (shop.charge, shop.refund):
        redbolt.idempotent(shop.URL, shop.NAME)(function)


def test_other_database_prefix_or_name_function_is_accepted(load):
    load(
        define("charge")
        + define("refund", "URL.removesuffix('/0') + '/1'")
        + define("ship", name="NAME, prefix='ship:'")
        + define("pack", name="str")
        + define("send", name="str")
    )


def test_pickled_claim_leaves_out_the_module(header):
    namespace = {"__name__": "__main__"}
    exec(header + "import threading\nLOCK = threading.Lock()\n" + define("charge", "lambda: URL"), namespace)
    assert cloudpickle.loads(cloudpickle.dumps(namespace["charge"]))(1) == "charge"
