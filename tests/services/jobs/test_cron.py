"""`redbolt.once(cron=...)`: a job has one successful run per scheduled time."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo

import pytest

import redbolt
from redbolt._services.jobs.cron import Cron
from tests.support import old_release
from tests.support.clients import eventually, raw
from tests.support.docs import blocks

RECORD_KEY = "redbolt_once:{report}"
BERLIN = ZoneInfo("Europe/Berlin")
DAYS = [datetime(2027, 1, 1, tzinfo=BERLIN) + timedelta(days) for days in range(365)]
YEARLY = {"cron": "@yearly", "tz": "UTC", "node_timeout": 10}


def epoch_ms(moment):
    return int((datetime.fromisoformat(moment) if isinstance(moment, str) else moment).timestamp() * 1000)


@pytest.fixture
def set_time(valkey, monkeypatch):
    """Return a function that sets the date, by shifting the schedule and the job record."""
    real, offset_ms = Cron._next_time_ms, 0
    monkeypatch.setattr(
        Cron, "_next_time_ms", lambda self, time_ms: real(self, time_ms + offset_ms) - offset_ms
    )

    def move_to(time_ms):
        nonlocal offset_ms
        step = time_ms - int(time.time() * 1000) - offset_ms
        offset_ms += step
        if record := raw(valkey, "GET", RECORD_KEY):
            raw(valkey, "SET", RECORD_KEY, " ".join(str(int(number) - step) for number in record.split()))

    return move_to


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cron", "times"),
    [
        ("0 2 * * 1-5", [day.replace(hour=2) for day in DAYS if day.weekday() < 5]),
        # DST skips 2:00 in March and repeats it in October.
        ("0 2 * * *", [day.replace(hour=2) for day in DAYS]),
        ("@monthly", [day for day in DAYS if day.day == 1]),
    ],
)
def test_job_runs_once_per_scheduled_time_despite_early_and_late_calls(valkey, set_time, cron, times):
    job = redbolt.once(valkey.url, "report", cron=cron, tz=BERLIN, node_timeout=10)(lambda: True)
    for count, moment in enumerate(times):
        if count:
            set_time(epoch_ms(moment) - 120_000)
            assert not job(), moment
        start = epoch_ms(moment) + (-30_000, 0, 180_000, 20 * 3_600_000)[count % 4]
        set_time(start)
        assert job(), moment
        set_time(start + 3_600_000)
        assert not job(), moment


@pytest.mark.parametrize(
    ("cron", "now", "due"),
    [
        ("30 2 * * *", "03-28 01:00+01", "03-28 03:00+02"),
        ("30 2 * * *", "10-31 02:10+01", "11-01 02:30+01"),
        ("@hourly", "10-31 02:10+02", "10-31 02:00+01"),
        (" @Daily\n", "01-01 23:58:59+01", "01-02 00:00+01"),
        ("@daily", "01-01 23:59+01", "01-03 00:00+01"),
        ("0,1 2 * * *", "01-01 02:00:53+01", "01-01 02:01+01"),
        ("0 9 ? February Tuesday-FRI", "01-01 00:00+01", "02-02 09:00+01"),
        ("0 9 * * sat-sun", "01-02 10:00+01", "01-03 09:00+01"),
        ("0 9 * * 0-0", "01-01 00:00+01", "01-03 09:00+01"),
        ("0 9 L * *", "02-01 00:00+01", "02-28 09:00+01"),
    ],
)
def test_next_run_is_computed_from_the_cron_expression(cron, now, due):
    assert Cron(cron, "Europe/Berlin", 0).period_at(epoch_ms(f"2027-{now}")).due == epoch_ms(f"2027-{due}")


@pytest.mark.parametrize(
    ("zone", "cron", "now", "due"),
    [
        ("Pacific/Chatham", "*/50 3 * * *", "04-04 03:00+13:45", "04-04 03:00+12:45"),
        ("Pacific/Chatham", "50 */3 * * *", "04-04 01:00+13:45", "04-04 03:50+12:45"),
        ("Pacific/Chatham", "50 * * * *", "04-04 03:00+13:45", "04-04 02:50+12:45"),
        ("Australia/Lord_Howe", "*/20 2 * * *", "10-03 01:00+10:30", "10-03 02:40+11"),
        ("Europe/Berlin", "*/20 * * * *", "10-31 02:10+02", "10-31 02:20+02"),
        ("Europe/Berlin", "30 * * * *", "03-28 01:40+01", "03-28 03:30+02"),
    ],
)
def test_next_run_is_correct_across_dst_transitions(zone, cron, now, due):
    assert Cron(cron, zone, 0).period_at(epoch_ms(f"2027-{now}")).due == epoch_ms(f"2027-{due}")


def test_pytz_fixed_offset_is_not_treated_as_utc():
    class FixedOffset(tzinfo):
        zone = None

        def utcoffset(self, moment):
            return timedelta(hours=8)

        def dst(self, moment):
            return timedelta(0)

    period = Cron("0 2 * * *", FixedOffset(), 0).period_at(epoch_ms("2027-01-01 00:00Z"))
    assert period.due == epoch_ms("2027-01-01 18:00Z")


@pytest.mark.parametrize(
    ("called", "latest"),
    [
        ("Thu 2027-01-07 01:58", "Wed 2027-01-06 02:00"),
        ("Thu 2027-01-07 01:59", None),
        ("Thu 2027-01-07 02:09", None),
        ("Thu 2027-01-07 02:15", "Thu 2027-01-07 02:00"),
        # Weekday 4 is Thursday in cron, Friday in APScheduler.
        ("Fri 2027-01-08 02:00", "Thu 2027-01-07 02:00"),
    ],
)
def test_off_schedule_call_logs_a_warning(caplog, called, latest):
    Cron("0 2 * * 0-4", "Asia/Shanghai", 0).warn_if_off_schedule("report", epoch_ms(f"{called[4:]}+08"))
    both = f"called at {called}, but its latest scheduled time was {latest}"
    assert [both in message for message in caplog.messages] == ([True] if latest else [])


def test_run_skipped_because_of_a_time_zone_mismatch_logs_a_warning(
    decorate_job, engine_kind, valkey, set_time, caplog
):
    job = decorate_job(redbolt.once(valkey.url, "report", engine=engine_kind, **YEARLY), bool)
    for moment, result, warnings in (("2027-01-01 00:00Z", True, 0), ("2028-01-01 00:00+08", None, 1)):
        set_time(epoch_ms(moment))
        assert (job(), caplog.text.count("job 'report' was called at")) == (result, warnings)


@pytest.mark.slow
@pytest.mark.parametrize("scheduler", ["apscheduler", "celery"])
def test_documented_scheduler_examples_run_each_job_once_per_trigger(valkey, set_time, caplog, scheduler):
    (code,) = (block.code for block in blocks("docs/jobs.md") if f"from {scheduler}" in block.code)
    code, names = code.replace("redis://localhost:6379", valkey.url), {"__name__": "shop"}
    code = code.replace('"clean-up"', '"report"').replace('print("cleaning up")', 'return "sent"')
    exec(code.partition("scheduler.start()")[0].partition("\nreport()")[0], names)
    now = datetime(2027, 1, 1, tzinfo=UTC)
    for _ in range(10):
        if scheduler == "celery":
            job, schedule = names["report"], names["app"].conf.beat_schedule["report"]["schedule"]
            local = now.astimezone(names["app"].timezone)
            schedule.app, schedule.nowfun = names["app"], lambda local=local: local
            now += schedule.remaining_estimate(local)
        else:
            (entry,) = names["scheduler"].get_jobs()
            job, now = entry.func, entry.trigger.get_next_fire_time(None, now + timedelta(seconds=1))
        set_time(epoch_ms(now))
        assert [job() == "sent", job() == "sent"] == [True, False], now
    assert "was called at" not in caplog.text


def test_failed_run_does_not_use_up_the_scheduled_time(decorate_job, engine_kind, node):
    once = redbolt.once(lambda: node.url, "report", engine=engine_kind, **YEARLY)
    with pytest.raises(ZeroDivisionError):
        decorate_job(once, lambda _: 1 / 0)()
    job = decorate_job(once, lambda _: "made")
    assert [job(), job()] == ["made", None]
    due = epoch_ms(f"{datetime.now(UTC).year + 1}-01-01 00:00Z")
    assert raw(node, "GET", RECORD_KEY) == b"%d %d" % (due - 60_000, due)


def test_concurrent_calls_on_several_servers_run_the_job_once(decorate_job, engine_kind, valkeys):
    job = decorate_job(
        redbolt.once([node.url for node in valkeys], "report", engine=engine_kind, **YEARLY), bool
    )
    with ThreadPoolExecutor(4) as hosts:
        results = list(hosts.map(job, [1] * 4))
    assert [*results, job()].count(True) == 1


def test_job_does_not_run_again_if_the_clock_is_set_back(valkey, set_time):
    job = redbolt.once(valkey.url, "report", **YEARLY)(lambda: True)
    set_time(epoch_ms("2027-01-01 00:00Z"))
    assert job()
    set_time(epoch_ms("2026-12-31 23:00Z"))
    assert not job()


def test_job_is_skipped_if_it_becomes_due_between_clock_read_and_acquire(valkey, monkeypatch):
    """The call belongs to the period that has just ended. Its run would not count for the new period, so the
    job would run twice.
    """
    real = Cron.period_at

    def period_at(self, now_ms):
        raw(valkey, "SET", RECORD_KEY, f"{now_ms + 1} {now_ms + 60_001}")
        eventually(lambda: time.time() * 1000 > now_ms + 2)
        return real(self, now_ms)

    monkeypatch.setattr(Cron, "period_at", period_at)
    assert redbolt.once(valkey.url, "report", **YEARLY)(lambda: True)() is None


@pytest.mark.slow
def test_cron_job_shares_lock_and_record_with_an_old_release(valkey):
    def old(name, every):
        job = f"redbolt.once({valkey.url!r}, {name!r}, {every!r}, node_timeout=10)(lambda: 1)"
        return old_release.run("-c", f"import redbolt; print({job}())").strip()

    new = redbolt.once(valkey.url, "{name}", **YEARLY)(old)
    assert [old("first", "24h"), new("first", "24h")] == [b"1", None]
    assert [new("second", "367d"), old("second", "367d")] == [b"None", b"None"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({}, "exactly one"),
        ({"cron": "@daily", "every": 5}, "exactly one"),
        ({"every": 5, "tz": "UTC"}, "tz needs cron"),
        ({"every": "@daily"}, "write cron="),
        ({"cron": 5}, "must be text"),
        ({"cron": "1," * 1000}, "longer than"),
        ({"cron": "0 0 2 * * *"}, "five fields"),
        ({"cron": "0 24 * * *"}, "bad hour"),
        ({"cron": "0 0 30 2 *"}, "bad day"),
        ({"cron": "0 0 */31 2 1#5"}, "no date matches"),
        ({"cron": "* 2 * 3 0L", "tz": BERLIN}, "no date matches"),
        ({"cron": "@daily", "tz": "Asia"}, "IANA"),
        ({"cron": "@daily", "tz": ""}, "IANA"),
        ({"cron": "@daily", "tz": 8}, "tzinfo"),
    ],
)
def test_invalid_schedule_raises_before_connecting(arguments, message):
    with pytest.raises((ValueError, TypeError), match=message):
        redbolt.once(lambda: 1 / 0, "report", **arguments)


def test_missing_cronsim_package_raises_an_install_hint(monkeypatch):
    monkeypatch.setitem(sys.modules, "cronsim", None)
    monkeypatch.delitem(sys.modules, "redbolt._services.jobs.cron")
    with pytest.raises(ModuleNotFoundError, match="pip install cronsim"):
        redbolt.once(lambda: 1 / 0, "report", cron="@daily")


def test_each_job_warns_of_late_calls_only_once(caplog):
    schedules = {name: Cron("0 2 * * *", "UTC", 0) for name in ("report", "backup")}

    for called in "2027-01-07 02:00Z", "2027-01-08 10:00Z", "2027-01-09 10:00Z":
        for name, schedule in schedules.items():
            schedule.warn_if_off_schedule(name, epoch_ms(called))

    assert [message.partition(",")[0] for message in caplog.messages] == [
        "job 'report' was called at Fri 2027-01-08 10:00",
        "job 'backup' was called at Fri 2027-01-08 10:00",
    ]


@pytest.fixture
def set_machine_zone():
    with pytest.MonkeyPatch.context() as patch:

        def set_zone(zone):
            patch.setenv("TZ", zone)
            time.tzset()

        yield set_zone
    time.tzset()


@pytest.mark.parametrize(
    ("zone", "cron"),
    [
        ("CST-8", "0 2 * * *"),
        ("CST-8", "@daily"),
        ("CST-8", "*/5 * * * mon-fri"),
        ("CST-8", "0 */6 * * *"),
        ("CST-8", "0 * 1-30 * *"),
        ("CST-8", "0 * * 1-11 *"),
        ("GMT0BST,M3.5.0/1,M10.5.0", "0 9-17 * * *"),
    ],
)
def test_line_that_depends_on_the_machines_zone_needs_tz(set_machine_zone, zone, cron):
    set_machine_zone(zone)
    with pytest.raises(ValueError, match=r"^tz is required.* time zone of your scheduler"):
        redbolt.once(lambda: 1 / 0, "report", cron=cron)
    redbolt.once(lambda: 1 / 0, "report", cron=cron, tz="UTC")


@pytest.mark.parametrize(
    ("zone", "cron"),
    [
        ("UTC0", "0 2 * * mon"),
        ("GMT0", "@daily"),
        ("CST-8", "*/5 * * * ?"),
        ("CST-8", "0 */2 * * *"),
        ("CST-8", "*/5 * */1 */1 *"),
        ("CST-8", "*/5 * * * mon-sun"),
        ("CST-8", "0 * 1-31 1-12 0-6"),
        ("IST-5:30", "@hourly"),
        ("IST-5:30", "0 0-23 * * *"),
    ],
)
def test_line_that_does_not_depend_on_the_machines_zone_needs_no_tz(set_machine_zone, zone, cron):
    set_machine_zone(zone)
    redbolt.once(lambda: 1 / 0, "report", cron=cron)
