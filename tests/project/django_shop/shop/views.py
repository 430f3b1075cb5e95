from uuid import uuid4

from django.http import JsonResponse
from django.urls import path
from django_redis import get_redis_connection

import redbolt


def charge_card(cents):
    return uuid4().hex


@redbolt.idempotent(get_redis_connection, "pay:{request_id}", keep="24h", fingerprint=True)
def charge(request_id, cents):
    return {"charge": charge_card(cents)}


def pay(request):
    try:
        return JsonResponse(charge(request.headers["Idempotency-Key"], int(request.POST["cents"])))
    except redbolt.FingerprintMismatch:
        return JsonResponse({"error": "this key was used for another amount"}, status=422)


urlpatterns = [path("pay", pay)]
