"""The examples that need more than `test_docs.py` gives them: Java, or a database with contention."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import create_engine, text

import redbolt
from tests.long.interop.conftest import require_java
from tests.support import redisson
from tests.support.docs import block_with

EXAMPLE_URL = "redis://localhost:6379"

pytestmark = [pytest.mark.slow, pytest.mark.gate(whole=True)]


def run_java(source):
    libraries = redisson.built() / "target/lib/*"
    command = ["java", *redisson.FAST_START_OPTIONS, "-cp", libraries, source]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


@pytest.mark.peers
def test_java_example_gets_the_lock_unless_the_python_example_holds_it(valkey, tmp_path):
    require_java()
    source = tmp_path / "Orders.java"
    source.write_text(block_with("docs/redisson.md", "class Orders").replace(EXAMPLE_URL, valkey.url))
    python = block_with("docs/redisson.md", "import redbolt").replace(EXAMPLE_URL, valkey.url)
    outputs = []

    exec(python, {"print": lambda _: outputs.append(run_java(source))})
    outputs.append(run_java(source))

    assert outputs == ["", "Java holds the lock\n"]


@pytest.mark.parametrize("function", ["sell_without_lock", "sell_under_lock"])
def test_concurrent_buyers_get_exactly_the_stock_of_the_database(function, valkey, tmp_path):
    names = {}
    exec(block_with("docs/stock-in-a-database.md", function).replace(EXAMPLE_URL, valkey.url), names)
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db", connect_args={"timeout": 60})
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE items AS SELECT 'chair' AS sku, 20 AS available"))

    def buy(_):
        while True:
            try:
                return names[function](engine, "chair")
            except redbolt.LockTimeout:
                continue  # nothing was sold

    with ThreadPoolExecutor(8) as pool:
        sales = list(pool.map(buy, range(40)))
    with engine.connect() as connection:
        left = connection.scalar(text("SELECT available FROM items"))
    engine.dispose()

    assert (sum(sales), left) == (20, 0)
