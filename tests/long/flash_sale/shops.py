"""Builds a runnable shop from each web recipe and example, by inserting a sale into its documented code."""

import re
from typing import NamedTuple

from tests.support.docs import ROOT, block_with

STOCK = 50
RECIPES, DATABASE_PAGE = "docs/recipes.md", "docs/stock-in-a-database.md"
RECORD_SALE = "parts.record()"
REPORT_ENDPOINT = """
@app.get("/report")
def report(session: Annotated[Session, Depends(get_session)]):
    session.execute(text("SELECT pg_sleep(0.1)"))
    session.rollback()
"""


class Shop(NamedTuple):
    """A shop's source code, which defines ``app``, and its buy request. ``{n}`` is the buyer's number."""

    interface: str
    code: str
    request: str = "POST /buy"
    body: str = ""
    order_id: str = ""  # the buyer's order, if the shop sells from a Stock
    buyers_per_sale: int = 1
    threads: int = 4  # of each gunicorn worker


def replace_all(code, *replacements):
    for old, new in zip(replacements[::2], replacements[1::2], strict=True):
        assert old in code, old
        code = code.replace(old, new)
    return code


def insert_before(code, statement, work):
    return replace_all(code, statement, f"{work}; {statement}")


def read_example(name):
    return (ROOT / "examples" / name).read_text()


def fastapi_session():
    code = replace_all(
        block_with(DATABASE_PAGE, "FastAPI()"),
        '"sqlite:///shop.db"',
        'sqlalchemy_url(os.environ["SHOP_DATABASE"])',
    )
    code = insert_before(
        code, "hold_until_commit(lock", 'parts.is_member() and session.scalar(text("SELECT 1"))'
    )
    code = insert_before(code, "session.commit()", "session.execute(text(parts.order()))")
    return Shop("asgi", code, "POST /buy/chair")


def fastapi_async_session():
    shop = fastapi_session()
    code = replace_all(
        shop.code,
        *("import Session", "import Session; from sqlalchemy.ext.asyncio import *"),
        *("create_engine(", "create_async_engine("),
        *('"SHOP_DATABASE"]', '"SHOP_DATABASE"], is_async=True'),
        *("redbolt.sqlalchemy", "redbolt.asyncio.sqlalchemy"),
        *("redbolt.Lock(", "redbolt.asyncio.Lock("),
        *("def ", "async def "),
        *("with Session", "async with AsyncSession"),
    )
    return shop._replace(code=re.sub(r"\b(session\.\w+|hold_until_commit)\(", r"await \g<0>", code))


def commit_in_a_dependency():
    """Commit in a dependency, as the manual of 0.6.0 recommends."""
    shop = fastapi_session()
    code = replace_all(
        shop.code,
        *("session.commit()", "pass"),
        *("session.rollback()", "pass"),
        *("parts.is_member()", "False"),
        *("yield session", "yield session; session.commit()"),
        *("Depends(get_session)", 'Depends(get_session, scope="function")'),
    )
    return shop._replace(code=code)


def fastapi_dependency():
    code = insert_before(block_with(RECIPES, "OrderLock ="), 'return {"paid"', "await parts.sell_in_task()")
    return Shop("asgi", code, "POST /orders/17/pay")


def fastapi_dependency_with_sync_endpoint():
    shop = fastapi_dependency()
    return shop._replace(
        code=replace_all(shop.code, "async def pay", "def pay", "await parts.sell_in_task", "parts.sell")
    )


def readme_view():
    code = insert_before(block_with("README.md", "non_atomic_requests"), "...  #", "parts.sell_in_django()")
    code = insert_before(code, "lock = ", "parts.look_up_member()")
    return Shop("wsgi", code + 'app = parts.django_app(buy, sku="chair")')


def django_until_commit():
    code = insert_before(
        block_with(RECIPES, "redbolt.django"), 'return JsonResponse({"paid"', "parts.sell_in_django()"
    )
    code = insert_before(code, "lock = ", "parts.look_up_member()")
    return Shop("wsgi", code + "app = parts.django_app(pay, order=17)")


def with_django_pool(shop):
    """Put a shop on Django's pool of four connections, with ten threads. Half its buyers are members."""
    code = replace_all(
        shop.code,
        *("parts.look_up_member()", "parts.look_up_member(share=0.5)"),
        *("parts.django_app(", "parts.django_app(has_pool=True, view="),
    )
    return shop._replace(code=code, threads=10)


def django_async_view():
    code = replace_all(
        block_with("docs/asyncio.md", "async def pay(request"), 'print("charging", order)', "parts.sell()"
    )
    return Shop("asgi", code + "app = parts.django_app(pay, order=17)")


def django_redis():
    code = replace_all(block_with(RECIPES, "make_key"), 'print("refunding", order)', "parts.sell()")
    view = "lambda request: HttpResponse(status=200 if refund(17) else 503)"
    return Shop("wsgi", f"{code}from django.http import HttpResponse\napp = parts.django_app({view})")


def django_rate_limit():
    code = insert_before(block_with(RECIPES, "def search"), 'return JsonResponse({"results"', RECORD_SALE)
    return Shop("wsgi", replace_all(code, "20/min", f"{STOCK}/day") + "app = parts.django_app(search)")


def plain_wsgi():
    return Shop(
        "wsgi", insert_before(block_with(RECIPES, "start_response"), 'status, body = "200', "parts.sell()")
    )


def django_pay_example():
    code = replace_all(read_example("django_pay.py"), "charged.append(order)", "parts.sell()")
    return Shop(
        "wsgi", code + 'servers.append(os.environ["SHOP_REDIS"])\napp = parts.django_app(pay, order=17)'
    )


def django_stock_example():
    code = replace_all(
        read_example("django_stock.py"),
        *("DATABASE_URL", "SHOP_DATABASE"),
        *("max_length=50", 'max_length=50, db_column="sku"'),
        *("IntegerField()", 'IntegerField(db_column="available")'),
        *('app_label = "example"', 'app_label = "example"; db_table = "items"'),
        *("article.save()", "article.save(); parts.record_in_django()"),
    )
    return Shop("wsgi", code + "app = application", "POST /buy/chair")


def web_shop_example():
    code = read_example("web_shop.py") + 'TTL = 600\napp = shop(os.environ["SHOP_REDIS"])'
    return Shop("wsgi", code, "POST /reserve", '{"order": "{n}", "customer": "{n}"}', order_id="{n}")


def ticket_shop_example():
    return Shop(
        "asgi", read_example("ticket_shop.py"), "PUT /orders/{n}?customer={n}&tickets=1", order_id="order-{n}"
    )


def idempotency_key_example():
    """A payment shop in which four buyers share each of 50 idempotency keys."""
    code = insert_before(read_example("idempotency_key.py"), "charges.append(", RECORD_SALE)
    code += 'app.state.redis = os.environ["SHOP_REDIS"]'
    return Shop("asgi", code, "POST /accounts/7/payments", '{"cents": 1}', buyers_per_sale=4)


def rate_limit_example():
    code = insert_before(read_example("api_rate_limit.py"), "response.headers.update(", RECORD_SALE)
    code += f'LIMIT = "{STOCK}/day"\napp = create_app(os.environ["SHOP_REDIS"], node_timeout=5)'
    return Shop("asgi", code, "GET /search")


def locked_stream_example():
    return Shop("asgi", read_example("locked_stream.py"), "GET /ann/chat/{n}")


def with_carts(shop, book):
    """Change a shop so that each buyer locks a unique book and the shared chair, before any query.

    The two locks are acquired in sorted order.
    """
    name = f'f"lock:item:{book}-{{parts.buyer()}}"'
    code = shop.code.replace("parts.is_member()", "False").replace("parts.look_up_member()", "pass")
    module = "redbolt.asyncio" if "redbolt.asyncio.Lock(" in code else "redbolt"
    own = f'{module}.Lock("redis://localhost:6379", {name}, blocking_timeout=2)'
    cart = f"sorted([lock, {own}], key=lambda item: item.name)"
    code, count = re.subn(
        r"(?m)^( +).*?((?:await )?hold_until_commit)\(lock", rf"\1for item in {cart}: \2(item", code
    )
    if not count:
        code = replace_all(code, "with lock,", f"with (cart := {cart})[0], cart[1],")
    if shop.interface == "asgi":
        # The sale and the reports share the SQLAlchemy engine's pool, and both are slow.
        code = replace_all(code, "SELECT available FROM", "SELECT available, pg_sleep(0.03) FROM") + (
            REPORT_ENDPOINT.replace("def", "async def").replace("session.", "await session.")
            if "AsyncSession" in code
            else REPORT_ENDPOINT
        )
    return shop._replace(code=code.replace("lock:order:{order}", "lock:item:chair"))


CART_SHOPS = [fastapi_session, fastapi_async_session, readme_view, django_until_commit]
RATE_LIMITED_SHOPS = [django_rate_limit, rate_limit_example]
ALL_SHOPS = [
    fastapi_session, fastapi_async_session, fastapi_dependency, fastapi_dependency_with_sync_endpoint,
    readme_view, django_until_commit, django_async_view, django_redis, django_rate_limit, plain_wsgi,
    django_pay_example, django_stock_example, web_shop_example, ticket_shop_example, idempotency_key_example,
    rate_limit_example,
]  # fmt: skip
REDIS_SHOPS = [shop for shop in ALL_SHOPS if shop not in (django_stock_example, *RATE_LIMITED_SHOPS)]
