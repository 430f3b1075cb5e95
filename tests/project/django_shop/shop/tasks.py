from celery import Celery
from django.conf import settings
from django.core.mail import send_mail
from django_redis import get_redis_connection

import redbolt

app = Celery("shop")
app.config_from_object("django.conf:settings", namespace="CELERY")


@app.task
@redbolt.once(get_redis_connection, "report", cron="0 2 * * 1-5", tz="Asia/Shanghai", otherwise="skipped")
def report():
    send_mail("Report", "", None, ["sales@example.org"])
    return "sent"


@app.task
def send_invoice(order):
    send_mail(f"Invoice {order}", "", None, ["customer@example.org"])


@redbolt.idempotent(lambda: settings.REDIS_URL, "queued:invoice:{order}", keep="1h")
def queue_invoice(order):
    return send_invoice.delay(order).id
