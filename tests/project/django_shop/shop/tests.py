from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from celery.contrib.testing.worker import start_worker
from django.core import mail
from django.test import Client, SimpleTestCase

from redbolt.local import isolated_locks
from shop import tasks, views


def pay(cents):
    return Client().post("/pay", {"cents": cents}, headers={"Idempotency-Key": "a1"})


class ShopTests(SimpleTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.enterClassContext(start_worker(tasks.app, perform_ping_check=False, shutdown_timeout=60))

    def setUp(self):
        self.enterContext(isolated_locks())
        self.card = self.enterContext(mock.patch.object(views, "charge_card", wraps=views.charge_card))

    def test_a_repeated_request_charges_once(self):
        with ThreadPoolExecutor(8) as pool:
            charges = {response.json()["charge"] for response in pool.map(pay, [4200] * 16)}
        assert len(charges) == self.card.call_count == 1

    def test_same_idempotency_key_with_another_amount_is_refused(self):
        assert [pay(cents).status_code for cents in (100, 200)] == [200, 422]

    def test_two_schedulers_send_one_report(self):
        results = [tasks.report.delay(), tasks.report.delay()]
        assert [result.get(timeout=60, interval=0.01) for result in results] == ["sent", "skipped"]
        assert len(mail.outbox) == 1

    def test_an_invoice_is_queued_once(self):
        (task,) = {tasks.queue_invoice(17) for _ in range(3)}
        tasks.app.AsyncResult(task).get(timeout=60, interval=0.01)
        assert [message.subject for message in mail.outbox] == ["Invoice 17"]
