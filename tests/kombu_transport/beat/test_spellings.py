"""Tests that cron expressions, time zones and times are read as written, or rejected."""

import pytest
from celery.schedules import crontab

from broker.errors import ConfigError
from kombu_transport.beat.spellings import parse_datetime
from kombu_transport.beat.timing import entry_text
from kombu_transport.beat.validation import build_entry


@pytest.mark.parametrize(
    ("expression", "meaning"),
    [
        ("0 9 * * 7", "at 09:00 on Sunday"),
        ("0 9 * * 7-7", "at 09:00 on Sunday"),
        ("0 9 * * 0-7", "at 09:00 every day"),
        ("0 9 * * 1-7", "at 09:00 every day"),
        ("0 9 * * 6,7", "at 09:00 on Saturday and Sunday"),
        ("0 9 * * fri-7", "at 09:00 on Friday to Sunday"),
        ("0 9 * * 7-1", "at 09:00 on Monday and Sunday"),
        ("0 9 * * 1-7/3", "at 09:00 on Monday, Thursday and Sunday"),
        ("0 9 1-7 * mon", "at 09:00 on Monday if that is day 1 to 7 of the month"),
        ("0/15 7 * * *", "at 07:00, 07:15, 07:30 and 07:45 every day"),
        ("5/30 11/12 * * *", "at 11:05, 11:35, 23:05 and 23:35 every day"),
        ("0 9 * 2/5 *", "at 09:00 in February, July and December"),
        ("0 9 * jan-dec/3 *", "at 09:00 in January, April, July and October"),
        (" @Midnight ", "at 00:00 every day"),
        ("@annually", "at 00:00 on day 1 of the month in January"),
        (crontab(0, {20, 8}, "mon, 3"), "at 08:00 and 20:00 on Monday and Wednesday"),
    ],
    ids=str,
)
def test_cron_expression_is_understood(expression, meaning):
    entry = build_entry(expression, "t")
    assert entry_text(entry) == f"{meaning} (UTC)"
    assert build_entry(entry.cron, "t") == entry


@pytest.mark.parametrize(
    "expression",
    ["@daily", "*/60 */24 */31 */12 */7", "05 22-2 * APRIL,Sept Tues-thurs,weds,sundays"],
)
def test_expression_that_celery_reads_correctly_is_stored_unchanged(expression):
    assert build_entry(expression, "t").cron == expression


@pytest.mark.parametrize(
    "expression",
    [
        *(f"0 9 * * {day}" for day in ("MON#1", "FRIL", "Mon..Fri", "mon\u2013fri", "sat;sun")),
        *(f"0 9 * * {day}" for day in ("mon/2", "1/2", "mon/wed", "mon-wed-fri", "*/8", "8")),
        *(f"0 9 * * {day}" for day in ("monthly", "jan", "mo", "?")),
        *(f"{minute} * * * *" for minute in ("*/61", "*/90", "*/1.5", "1_0", "*/5-10")),
        *("0 9-12;14-17 * * *", "0 9-17:30 * * *", "0 */25 * * *", "0 9 mon * *", "0 9 L * *"),
        *("0 9 1 JAN/3 *", "0 9 * fri *", "0 0 9 * * *", "@reboot", "@daily * * * *"),
        crontab(day_of_week="mon#1"),
        crontab(hour="1-2 3"),
        pytest.param("1," * 20_000 + "1 * * * *", id="long"),
    ],
    ids=str,
)
def test_unsupported_cron_expression_is_rejected(expression):
    with pytest.raises(ConfigError, match=r"^cron: "):
        build_entry(expression, "t")


@pytest.mark.parametrize("name", ["UTC", "America/Port-au-Prince"])
def test_time_zone_is_stored_in_its_correct_case(name):
    assert build_entry(60, "t", timezone=name.lower()).timezone == name


@pytest.mark.parametrize(
    ("written", "meaning"),
    [
        ("", "00:00:00"),
        (" 08:05", "08:05:00"),
        (" 8:05", "08:05:00"),
        (" 08:05:00 UTC", "08:05:00+00:00"),  # as the commands print it
        ("t0830z", "08:30:00+00:00"),
        ("T08:00-05", "08:00:00-05:00"),
        ("T08:00:01.5+0530", "08:00:01.500000+05:30"),
        ("T08:00:01.123456789-03:30", "08:00:01.123456-03:30"),
    ],
)
def test_time_is_understood(written, meaning):
    assert parse_datetime(f"2030-01-31{written}").isoformat() == f"2030-01-31T{meaning}"


@pytest.mark.parametrize(
    "written",
    [
        *("T08.30", "T08,30", "T08:30.15", "T08-15", "T130", "T08", " 8:00 pm", "T25:00"),
        *("+02:00", "Z", "T08:00+05.30", "T08:00+05:75", "T08:00 CET"),
    ],
)
def test_ambiguous_time_is_rejected(written):
    with pytest.raises(ConfigError, match="is not a time"):
        parse_datetime(f"2030-01-31{written}")
