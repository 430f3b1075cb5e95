"""A customer clicks "pay" five times. The view charges once."""

from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.http import HttpRequest, JsonResponse
from django.test import Client
from django.urls import path

import redbolt
from redbolt.local import LocalNodes

CLICKS, WORKERS = 5, 3
charged: list[int] = []
servers: list[str] = []


def pay(request: HttpRequest, order: int) -> JsonResponse:
    # A failed release is only logged, because the charge stands.
    lock = redbolt.Lock(servers[0], f"lock:order:{order}", blocking_timeout=2, raise_on_release_error=False)
    try:
        with lock:
            if order in charged:
                return JsonResponse({"error": "this order is paid"}, status=409)
            charged.append(order)
            return JsonResponse({"paid": order})
    except redbolt.LockTimeout:
        return JsonResponse({"error": "this order is being processed"}, status=409)
    except redbolt.NodesUnavailable:
        return JsonResponse({"error": "try again"}, status=503)


urlpatterns = [path("orders/<int:order>/pay", pay)]


def main() -> None:
    settings.configure(ROOT_URLCONF=__name__, SECRET_KEY="example", ALLOWED_HOSTS=["*"])
    django.setup()
    with LocalNodes() as nodes:
        servers.append(nodes[0].url)
        with ThreadPoolExecutor(WORKERS) as workers:
            codes = list(workers.map(lambda _: Client().post("/orders/17/pay").status_code, range(CLICKS)))
        print(f"{CLICKS} clicks: {sorted(codes)}")
        print(f"charged: {len(charged)} time(s)")
        redbolt.close()


if __name__ == "__main__":
    main()
