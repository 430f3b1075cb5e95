"""The documented SQL recipe loses no update, however the statements of two holders interleave."""

import ast
import itertools
from contextlib import closing, suppress
from types import SimpleNamespace

import redbolt
from tests.support.docs import blocks


def run(statements, names):
    exec(compile(ast.Module(statements, []), "recipe", "exec"), names)


def test_fencing_recipe_loses_no_update_in_any_interleaving_of_two_holders(valkey):
    [code] = [block.code for block in blocks("docs/transactions.md") if "fence=True" in block.code]
    *set_up, sale, _close = ast.parse(code).body
    holders = []
    for _ in range(2):
        with redbolt.Lock(valkey.url, "lock", fence=True) as lock:
            holders.append(SimpleNamespace(fence=lock.fence))
    steps = []  # each step begins with an SQL statement
    for statement in sale.body:
        if "db.execute" in ast.unparse(statement):
            steps.append([])
        steps[-1].append(statement)
    outcomes = set()
    for order in set(itertools.permutations([0, 1] * len(steps))):
        shared, done = {}, [0, 0]
        run(set_up, shared)
        names = [{**shared, "lock": holder} for holder in holders]
        with closing(shared["db"]) as db:
            for who in order:
                with suppress(RuntimeError):
                    run(steps[done[who]], names[who])
                    done[who] += 1
            sold = tuple(count == len(steps) for count in done)
            assert db.execute("SELECT amount FROM stock").fetchone() == (5 - sum(sold),), order
        outcomes.add(sold)
    assert outcomes == {(True, True), (False, True)}
