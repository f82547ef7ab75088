"""Cron expressions and the times at which Debian's cron fires them."""

from collections.abc import Iterable

from raftd.base.cron import format_timestamp

ZONE = "Europe/Berlin"
COUNT = 3
# Start times: just before a new year, the start of DST and the end of DST.
WINTER = "2027-12-30T22:50+01:00"
SPRING = "2027-03-28T01:10+01:00"
AUTUMN = "2027-10-31T01:40+02:00"

# (expression, start time, first fire times)
MATCHING_CASES = [
    ("@midnight", WINTER, "2027-12-31 00:00 CET, 2028-01-01 00:00 CET, 2028-01-02 00:00 CET"),
    ("@annually", WINTER, "2028-01-01 00:00 CET, 2029-01-01 00:00 CET, 2030-01-01 00:00 CET"),
    ("@yearly", WINTER, "2028-01-01 00:00 CET, 2029-01-01 00:00 CET, 2030-01-01 00:00 CET"),
    ("@monthly", WINTER, "2028-01-01 00:00 CET, 2028-02-01 00:00 CET, 2028-03-01 00:00 CET"),
    ("@weekly", WINTER, "2028-01-02 00:00 CET, 2028-01-09 00:00 CET, 2028-01-16 00:00 CET"),
    ("@daily", WINTER, "2027-12-31 00:00 CET, 2028-01-01 00:00 CET, 2028-01-02 00:00 CET"),
    ("@hourly", WINTER, "2027-12-30 23:00 CET, 2027-12-31 00:00 CET, 2027-12-31 01:00 CET"),
    (" @daily ", WINTER, "2027-12-31 00:00 CET, 2028-01-01 00:00 CET, 2028-01-02 00:00 CET"),
    ("*/7 * * * *", WINTER, "2027-12-30 22:56 CET, 2027-12-30 23:00 CET, 2027-12-30 23:07 CET"),
    ("*/90 * * * *", WINTER, "2027-12-30 23:00 CET, 2027-12-31 00:00 CET, 2027-12-31 01:00 CET"),
    ("23 0-23/2 * * *", WINTER, "2027-12-31 00:23 CET, 2027-12-31 02:23 CET, 2027-12-31 04:23 CET"),
    ("1-9/4,58 * * * *", WINTER, "2027-12-30 22:58 CET, 2027-12-30 23:01 CET, 2027-12-30 23:05 CET"),
    ("05\t04  * * *", WINTER, "2027-12-31 04:05 CET, 2028-01-01 04:05 CET, 2028-01-02 04:05 CET"),
    ("0 0 31 * *", WINTER, "2027-12-31 00:00 CET, 2028-01-31 00:00 CET, 2028-03-31 00:00 CEST"),
    ("0 0 29 * *", WINTER, "2028-01-29 00:00 CET, 2028-02-29 00:00 CET, 2028-03-29 00:00 CEST"),
    ("0 0 * * 7", WINTER, "2028-01-02 00:00 CET, 2028-01-09 00:00 CET, 2028-01-16 00:00 CET"),
    ("0 0 * * 5-7", WINTER, "2027-12-31 00:00 CET, 2028-01-01 00:00 CET, 2028-01-02 00:00 CET"),
    ("0 0 * * */3", WINTER, "2028-01-01 00:00 CET, 2028-01-02 00:00 CET, 2028-01-05 00:00 CET"),
    ("0 0 * FEB Sun", WINTER, "2028-02-06 00:00 CET, 2028-02-13 00:00 CET, 2028-02-20 00:00 CET"),
    ("0 0 * jan,feb mon-fri", WINTER, "2028-01-03 00:00 CET, 2028-01-04 00:00 CET, 2028-01-05 00:00 CET"),
    ("30 4 1,15 * 5", WINTER, "2027-12-31 04:30 CET, 2028-01-01 04:30 CET, 2028-01-07 04:30 CET"),
    ("0 0 */2 * 1", WINTER, "2028-01-03 00:00 CET, 2028-01-17 00:00 CET, 2028-01-31 00:00 CET"),
    ("0 0 1-31 * 1", WINTER, "2027-12-31 00:00 CET, 2028-01-01 00:00 CET, 2028-01-02 00:00 CET"),
    ("0 0 1-7 * */7", WINTER, "2028-01-02 00:00 CET, 2028-02-06 00:00 CET, 2028-03-05 00:00 CET"),
    ("0 0 30 2 1", WINTER, "2028-02-07 00:00 CET, 2028-02-14 00:00 CET, 2028-02-21 00:00 CET"),
    ("30 2 * * *", SPRING, "2027-03-28 03:00 CEST, 2027-03-29 02:30 CEST, 2027-03-30 02:30 CEST"),
    ("15 * * * *", SPRING, "2027-03-28 01:15 CET, 2027-03-28 03:15 CEST, 2027-03-28 04:15 CEST"),
    ("*/30 2 * * *", SPRING, "2027-03-29 02:00 CEST, 2027-03-29 02:30 CEST, 2027-03-30 02:00 CEST"),
    ("30 1-3 * * *", SPRING, "2027-03-28 01:30 CET, 2027-03-28 03:00 CEST, 2027-03-28 03:30 CEST"),
    ("@hourly", SPRING, "2027-03-28 03:00 CEST, 2027-03-28 04:00 CEST, 2027-03-28 05:00 CEST"),
    ("30 2 * * *", AUTUMN, "2027-10-31 02:30 CEST, 2027-11-01 02:30 CET, 2027-11-02 02:30 CET"),
    ("15 * * * *", AUTUMN, "2027-10-31 02:15 CEST, 2027-10-31 02:15 CET, 2027-10-31 03:15 CET"),
    ("*/30 2 * * *", AUTUMN, "2027-10-31 02:00 CEST, 2027-10-31 02:30 CEST, 2027-10-31 02:00 CET"),
    ("30 1-3 * * *", AUTUMN, "2027-10-31 02:30 CEST, 2027-10-31 03:30 CET, 2027-11-01 01:30 CET"),
    ("@hourly", AUTUMN, "2027-10-31 02:00 CEST, 2027-10-31 02:00 CET, 2027-10-31 03:00 CET"),
]

# The last field is our error message. Cron never fires most of these.
REJECTED_CASES = [
    ("@reboot", WINTER, "2027-12-30 22:50 CET", "@reboot is not supported"),
    ("0 0 * * monday", WINTER, "", "bad day-of-week"),
    ("0 0 * January *", WINTER, "", "bad month"),
    ("0 0 * * tues-thurs", WINTER, "", "bad day-of-week"),
    ("0 0 * * sat-sun", WINTER, "", "bad day-of-week"),
    ("0 22-2 * * *", WINTER, "", "bad hour"),
    ("0 0 0 * *", WINTER, "", "bad day-of-month"),
    ("0 0 30 2 *", WINTER, "", "bad day-of-month"),
    ("60 * * * *", WINTER, "", "bad minute"),
]

# The last field lists our fire times.
DIFFERING_CASES = [
    ("5/15 * * * *", WINTER, "", "2027-12-30 23:05 CET, 2027-12-30 23:20 CET, 2027-12-30 23:35 CET"),
    ("0 0 L * *", WINTER, "", "2027-12-31 00:00 CET, 2028-01-31 00:00 CET, 2028-02-29 00:00 CET"),
    (
        "0 0 * * 1#2",
        WINTER,
        "2028-01-03 00:00 CET, 2028-01-10 00:00 CET, 2028-01-17 00:00 CET",
        "2028-01-10 00:00 CET, 2028-02-14 00:00 CET, 2028-03-13 00:00 CET",
    ),
    ("0 0 * * 5L", WINTER, "", "2027-12-31 00:00 CET, 2028-01-28 00:00 CET, 2028-02-25 00:00 CET"),
]


def format_times(times_s: Iterable[int]) -> str:
    return ", ".join(format_timestamp(time_s // 60 * 60_000, ZONE) for time_s in times_s)
