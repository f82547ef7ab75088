"""Verifies the fire times in ``cron_cases.py`` against Debian's cron.

Only ``scripts/nightly`` runs this file, because it needs root, cron and a C compiler.
"""

import os
import subprocess
from datetime import datetime
from pathlib import Path

import pytest

from tests.e2e.differential.cron_cases import (
    COUNT,
    DIFFERING_CASES,
    MATCHING_CASES,
    REJECTED_CASES,
    ZONE,
    format_times,
)

pytestmark = [pytest.mark.check("cron"), pytest.mark.root, pytest.mark.requires("cc", "cron")]

# A fake clock: sleep() waits for cron's children, then advances. With faketime, cron skips minutes on a busy machine.
CLOCK = r"""
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

static time_t elapsed;
static int runs;

time_t time(time_t *result) {
    time_t now = atol(getenv("START")) + elapsed;
    return result ? *result = now : now;
}

unsigned sleep(unsigned seconds) {
    while (wait(NULL) > 0);
    if (unlink("/run/ran") == 0) {
        printf("%ld\n", time(NULL));
        fflush(stdout);
        runs++;
    }
    if (runs == atoi(getenv("COUNT")) || elapsed > atol(getenv("DAYS")) * 86400) exit(0);
    elapsed += seconds;
    return 0;
}
"""

# The mounts hide the machine's own crontabs.
SCRIPT = """
for dir in /run /var/spool /etc/cron.d; do [ ! -d $dir ] || mount -t tmpfs -o mode=755 none $dir; done
[ ! -f /etc/crontab ] || mount --bind /dev/null /etc/crontab
umask 077
mkdir -p /var/spool/cron/crontabs
echo "$1 touch /run/ran" > /var/spool/cron/crontabs/root
LD_PRELOAD=$2 exec cron -f
"""


@pytest.fixture(scope="module")
def clock(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("cron") / "clock.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-xc", "-o", library, "-"], input=CLOCK, text=True, check=True)
    return library


def record_fire_times(clock: Path, expression: str, start: str, days: int) -> str:
    start_s = int(datetime.fromisoformat(start).timestamp())
    output = subprocess.check_output(
        ["unshare", "--mount", "sh", "-ec", SCRIPT, "sh", expression, clock],
        env={**os.environ, "TZ": ZONE, "START": str(start_s), "COUNT": str(COUNT), "DAYS": str(days)},
    )
    return format_times(map(int, output.split()))


@pytest.mark.parametrize(
    ("expression", "start", "times"),
    [
        (expression, start, times)
        for expression, start, times, *_ in (*MATCHING_CASES, *REJECTED_CASES, *DIFFERING_CASES)
    ],
)
def test_recorded_fire_times_match_cron(clock: Path, expression: str, start: str, times: str) -> None:
    # Cron exits after COUNT runs. An expression that fires less often uses up all days, so it gets fewer.
    days = 1000 if len(times.split(",")) == COUNT else 70
    assert record_fire_times(clock, expression, start, days) == times
