"""The dashboard in a real browser, against a real cluster."""

from __future__ import annotations

import json
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftd.errors import ExitCode
from tests.e2e.dashboard import TIMEOUT_S, get_asset_sizes, kill_on_exit
from tests.support.browser import Page, browser, find_chromium
from tests.support.process_cluster import ProcessCluster, new_home
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser


NUMBERS = (
    "[...document.querySelectorAll('#stats div')].slice(0, 4)"
    ".map(one => `${one.lastChild.textContent} ${one.firstChild.textContent}`).join(', ')"
)


@pytest.fixture(scope="module")
def three() -> Iterator[ProcessCluster]:
    """Three nodes with two slots each."""
    with new_home() as home:
        made = ProcessCluster("test", home)
        made.run("cluster", "up", "-n", "3", "--slots", "2")
        yield made


@contextmanager
def recording_browser(home: Path) -> Iterator[Path]:
    """Point ``--open`` at a fake browser. Yield the file in which it records its arguments."""
    program, arguments = home / "browser", home / "arguments"
    program.write_text(f'#!/bin/sh\necho "$@" >{arguments}.new\nmv {arguments}.new {arguments}\n')
    program.chmod(0o700)
    with pytest.MonkeyPatch.context() as changed:
        changed.setenv("BROWSER", str(program))
        changed.setenv("HOME", str(home))
        yield arguments


@pytest.fixture(scope="module")
def page(three: ProcessCluster) -> Iterator[Page]:
    with open_dashboard(three) as opened:
        yield opened


@contextmanager
def open_dashboard(cluster: ProcessCluster) -> Iterator[Page]:
    """Open a cluster's dashboard as ``--open`` does.

    On exit, Ctrl-C must stop the server even though the page is still open.
    """
    program = find_chromium()
    assert program is not None
    with (
        recording_browser(cluster.home) as arguments,
        cluster.start("dashboard", "--port", "0", "--open") as server,
        kill_on_exit(server),
        browser(program) as opened,
    ):
        assert server.stdout is not None
        wait_until(arguments.exists, TIMEOUT_S, "the start of the browser")
        token = server.stdout.readline().strip().partition("#")[2]
        address = arguments.read_text().strip()
        assert token not in address, "other users can see the arguments of the browser"
        forwards = Path(address.removeprefix("file://"))
        assert token in forwards.read_text()
        assert forwards.stat().st_mode & 0o777 == 0o600
        opened.open(address)
        wait_until(lambda: not forwards.exists(), TIMEOUT_S, "the end of the file that forwards the browser")
        opened.wait("document.querySelector('#faults')?.textContent.startsWith('Kill n')", TIMEOUT_S)
        yield opened
        assert opened.errors == []
        server.send_signal(signal.SIGINT)
        _, errors = server.communicate(timeout=TIMEOUT_S)
        assert (server.returncode, "Traceback" in errors) == (ExitCode.INTERRUPTED, False), errors


def wait_for_text(page: Page, selector: str, text: str) -> None:
    """Wait until an element is visible and contains `text`."""
    check = f"(one => one?.checkVisibility() && one.innerText.includes({json.dumps(text)}))"
    page.wait(f"{check}(document.querySelector({json.dumps(selector)}))", TIMEOUT_S)


def fill_in(page: Page, selector: str, text: str) -> None:
    """Set a filter and wait for the task list to update."""
    change = f"(one => {{ one.value = {json.dumps(text)}; one.dispatchEvent(new Event('input')) }})"
    page.run(f"{change}(document.querySelector('{selector}'))")
    page.wait("document.querySelector('#tasks').ariaBusy === 'false'", TIMEOUT_S)


def confirm(page: Page) -> str:
    """Accept the next confirmation dialog and return its button label."""
    page.wait("document.querySelector('#confirm').open", TIMEOUT_S)
    return page.press("#yes")


def test_work_goes_on_while_the_leader_is_killed(three: ProcessCluster, page: Page, tmp_path: Path) -> None:
    # The tasks wait for a file, so that none ends before the page has shown the job.
    go = tmp_path / "go"
    three.run(
        "submit", "--array", "0-59", "shell", "--", "sh", "-c", f"until [ -e {go} ]; do sleep 0.1; done"
    )
    page.wait("document.querySelector('#job-rows').textContent.includes('of 60')", TIMEOUT_S)
    leader = page.press("#faults button").removeprefix("Kill ")
    wait_for_text(page, "#logs", "down")  # Raft unfolds by itself
    page.wait(
        f"/{leader} is down. n. is the leader/.test(document.querySelector('#headline').textContent)",
        TIMEOUT_S,
    )
    go.touch()
    page.wait("document.querySelector('#job-rows').textContent.includes('60 succeeded in ')", TIMEOUT_S)
    page.wait(f"{NUMBERS} === '0 pending, 0 running, 60 succeeded, 0 failed'", TIMEOUT_S)

    three.run("submit", "--array", "0-9", "sleep", "100")
    page.wait("document.querySelector('#job-rows tr:nth-child(2)') !== null", TIMEOUT_S)
    assert page.press("#job-rows tr:first-child button + button") == "Pause"
    wait_for_text(page, "#notice", "Paused 10 tasks")
    wait_for_text(page, "#job-rows tr:first-child", "0 of 10, paused")
    assert page.press("#job-rows tr:first-child button + button") == "Resume"
    wait_for_text(page, "#job-rows tr:first-child", "Pause")
    page.press("#job-rows tr:first-child button")
    assert confirm(page) == "Cancel 10 tasks"
    wait_for_text(page, "#job-rows tr:first-child", "10 cancelled")
    assert {job["cancelled"] for job in three.json("job", "list")} == {0, 10}


ENTRIES = """Object.fromEntries([...document.querySelectorAll('#logs tr')].map(row =>
    [row.dataset.key, [...row.querySelectorAll('i')].map(block => {
        block.dispatchEvent(new PointerEvent('pointerover', { bubbles: true }))
        return block.title
    }).filter(Boolean)]))"""
"""Extracts the entry labels of each log, such as ``Entry 12, term 3, not committed``."""


def test_entries_of_a_leader_that_is_cut_off_are_replaced() -> None:
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "3", "--slots", "2", "--slow")
        with open_dashboard(cluster) as page:
            cluster.run("submit", "--array", "0-199", "sleep", "1")
            page.wait("document.querySelector('#job-rows').textContent.includes('of 200')", TIMEOUT_S)
            old = page.press("#faults button:nth-child(3)").removeprefix("Isolate ")

            def replacements() -> set[str]:
                """Return the committed entries at whose places the old leader has entries of its own term.

                Others that it has not committed may be on the other nodes, too. Those are never replaced.
                """
                logs: dict[str, list[str]] = page.run(ENTRIES)
                own = {text.split(", ")[0]: text for text in logs.pop(old) if text.endswith("not committed")}
                committed = {text for texts in logs.values() for text in texts if "not committed" not in text}
                return {text for text in committed if text not in own.get(text.split(", ")[0], text)}

            expected = wait_until(
                replacements, TIMEOUT_S, "a new leader writes other entries at the same places"
            )
            assert page.press("#faults button") == "Heal partition"
            wait_until(lambda: expected <= set(page.run(ENTRIES)[old]), TIMEOUT_S, f"{old} has {expected}")

            page.wait("document.querySelector('#faults').children.length === 3", TIMEOUT_S)
            paused = page.press("#faults button:nth-child(2)").removeprefix("Freeze ")
            page.wait(f"document.querySelector('#faults').textContent === 'Thaw {paused}'", TIMEOUT_S)
            page.press("#faults button")
            page.wait("document.querySelector('#faults').textContent.startsWith('Kill n')", TIMEOUT_S)


def test_only_tasks_that_have_ended_are_listed_for_a_retry(three: ProcessCluster, page: Page) -> None:
    three.run(
        "submit", "--name", "tries-again", "--retries", "1", "--backoff", "1h..1h", "shell", "--", "false"
    )
    wait_for_text(page, "#task-rows", "pending: exit status 1")
    three.run("submit", "--name", "has-ended", "shell", "--", "false")
    fill_in(page, "#state", "failed")
    wait_for_text(page, "#task-rows", "has-ended")
    page.press("#bulk-action")
    assert confirm(page) == "Retry 1 task"
    wait_for_text(page, "#notice", "Requeued 1 task")
    fill_in(page, "#state", "")


def test_a_retry_says_how_many_tasks_have_come_back(three: ProcessCluster, page: Page) -> None:
    failing = three.submit("shell", "--", "false")
    dependent = three.submit("--after", failing, "noop")
    page.run(f"location.hash = '{dependent}'")
    wait_for_text(page, "#details", "cancelled")
    page.run(f"location.hash = '{failing}'")
    wait_for_text(page, "#details", "false")
    assert page.press("#details button") == "Retry"
    wait_for_text(page, "#notice", "Requeued 2 tasks")
    page.run("location.hash = ''")


def test_old_jobs_and_reasons_are_behind_a_button(three: ProcessCluster, page: Page) -> None:
    waiting = three.run(
        "submit", "-q", "noop", "--array", "1-2", "--require", "never=yes", "--name", "present"
    )
    for status in range(11, 15):
        three.run(
            "submit", "--array", "1-1", "--name", f"old-{status}", "shell", "--", "sh", "-c", f"exit {status}"
        )
    wait_for_text(page, "#reason-rows", " ago")
    for rows, button, text in (
        ("#reason-rows", "#more-reasons", "status "),
        ("#job-rows", "#more-jobs", "old-"),
    ):
        wait_for_text(page, button, " more ")
        page.press(button)
        for status in range(11, 15):
            wait_for_text(page, rows, f"{text}{status}")
        page.press(button)
        page.wait(f"document.querySelector('{rows}').children.length === 3", TIMEOUT_S)
    wait_for_text(page, "#job-rows", "present")
    three.run("cancel", waiting.stdout.strip())


def test_the_list_shows_the_end_of_a_task_while_its_request_hangs(
    three: ProcessCluster, page: Page, tmp_path: Path
) -> None:
    task = three.submit("shell", "--", "sh", "-c", f"until [ -e {tmp_path}/go ]; do sleep 0.1; done")
    row = f"#task-rows [data-key='{task[1:]}']"
    wait_for_text(page, row, "running")
    page.run("""{
        const real = fetch
        const held = new Promise(resolve => { window.release = () => { window.fetch = real; resolve() } })
        window.fetch = (...request) => held.then(() => real(...request))
    }""")
    try:
        (tmp_path / "go").touch()
        wait_for_text(page, row, "succeeded")
    finally:
        page.run("release()")


def test_the_end_of_the_output_is_in_the_window(three: ProcessCluster, page: Page) -> None:
    task = three.submit("shell", "--", "seq", "500")
    three.run("wait", task)
    page.run(f"location.hash = '{task}'")
    wait_for_text(page, "#details pre", "500")
    assert page.run(
        "(one => one.getBoundingClientRect().bottom <= innerHeight + 1 && one.scrollTop > 400 * 16)"
        "(document.querySelector('#details pre'))"
    )
    page.run("location.hash = ''")


def test_no_earlier_timer_hides_an_error(page: Page) -> None:
    shown = page.run("""import('/page/actions.js').then(async ({ runAction }) => {
        const [real, timers] = [{ setTimeout, clearTimeout }, new Set()]
        window.setTimeout = action => { timers.add(action); return action }
        window.clearTimeout = timer => timers.delete(timer) || real.clearTimeout.call(window, timer)
        await runAction({}, async () => ['done'])
        await runAction({}, async () => { throw new Error('refused') })
        Object.assign(window, real)
        for (const action of timers) action()
        return document.querySelector('#notice').textContent
    })""")
    assert shown == "refused"


def test_streams_are_requested_so_that_the_proxy_of_jupyter_passes_them_on(page: Page) -> None:
    """It holds back all other responses until they end, so the page would never show anything."""
    accepted = page.run(
        "import('/page/connection.js').then(async ({ streamMessages, streamText }) => {"
        "const [real, accepted] = [fetch, []];"
        "window.fetch = async (_, { headers }) => { accepted.push(headers.accept); return new Response('') };"
        "const asked = [streamMessages().next(), streamText('/tasks/t1/output').next()];"
        "window.fetch = real; await Promise.all(asked); return accepted })"
    )
    assert accepted == ["text/event-stream"] * 2


def test_one_failure_among_20_000_tasks_is_found_opened_and_retried(tmp_path: Path) -> None:
    repaired = tmp_path / "repaired"
    with new_home() as home:
        cluster = ProcessCluster("test", home)
        cluster.run("cluster", "up", "-n", "1", "--slots", "4")
        cluster.run("submit", "--array", "1-7000", "noop")
        for number, reason in enumerate(
            ("bad header in sample 7", "the checksum is wrong", "bad header in sample 9")
        ):
            (tmp_path / str(number)).write_text(
                reason
            )  # not in the command, where a search would find it, too
            cluster.submit("shell", "--", "sh", "-c", f"[ -e {repaired} ] || ! cat {tmp_path}/{number} >&2")
        cluster.run("submit", "--array", "1-12997", "noop")
        with open_dashboard(cluster) as page:
            page.wait(f"{NUMBERS} === '0 pending, 0 running, 19,997 succeeded, 3 failed'", 5 * TIMEOUT_S)
            assert not page.run("document.querySelector('#logs').checkVisibility()"), "Raft is folded"
            assert not page.run("document.querySelector('#faults').checkVisibility()")
            wait_for_text(page, "#reason-rows", "2 \N{MULTIPLICATION SIGN}")
            wait_for_text(page, "#reason-rows", "e.g. bad header in sample")  # whichever failed last
            fill_in(page, "#search", "Checksum")
            assert page.run("document.querySelectorAll('#task-rows tr').length") == 1
            page.press("#task-rows tr")
            address = page.run("location.href")
            assert address.endswith("/#t7002")

            # An address with a wrong token does not replace the right one either.
            for visited in (address.replace("t7002", "x" * 22), address):
                page.open("about:blank")
                page.wait("location.href === 'about:blank'", TIMEOUT_S)
                page.open(visited)
                wait_for_text(page, "#headline", "is the leader")
            page.errors[:] = [error for error in page.errors if "403" not in error]
            wait_for_text(page, "#details", "the checksum is wrong")
            repaired.touch()
            assert page.press("#details button") == "Retry"
            wait_for_text(page, "#details", "succeeded")
            assert page.run("location.hash") == "#t7002"


@pytest.mark.parametrize(("role", "expected"), [("submitter", ["Cancel own"]), ("viewer", [])])
def test_buttons_that_would_be_refused_are_not_shown(
    three: ProcessCluster, role: str, expected: list[str]
) -> None:
    program, path = find_chromium(), f"{role}.join"
    assert program is not None
    three.run("cluster", "invite", role, "--role", role)
    waiting = ("submit", "noop", "--array", "1-2", "--require", "never=yes", "--name")
    three.run(*waiting, f"not-for-{role}")
    if expected:
        three.run("--join-file", path, *waiting, "own")
    with (
        three.start("--join-file", path, "dashboard", "--port", "0") as server,
        kill_on_exit(server),
        browser(program) as opened,
    ):
        assert server.stdout is not None
        opened.open(server.stdout.readline().strip())
        opened.wait(f"document.querySelector('#job-rows')?.textContent.includes('not-for-{role}')", TIMEOUT_S)
        buttons = "document.querySelectorAll('#job-rows button:first-child:not([hidden])')"
        labels = opened.run(f"[...{buttons}].map(one => one.ariaLabel)")
        assert [label.rpartition(" ")[0] for label in labels] == expected
        assert opened.errors == []
    three.run("cancel", "--all-owners")


def test_the_page_is_small_and_asks_no_other_server(page: Page) -> None:
    """The first load needs at most 24 requests and 130 kB."""
    sizes = get_asset_sizes(page)
    assert 10 < len(sizes) <= 21, "the messages, the tasks and the failures need a request each"
    assert sum(sizes) < 130_000
    own = page.run("location.origin")
    assert page.run(f"performance.getEntriesByType('resource').every(one => one.name.startsWith('{own}/'))")


def test_a_removed_node_has_no_details(page: Page) -> None:
    """The timeline still has its name, next to its attempts."""
    opened = "import('/page/details.js').then(one => new one.DetailPanel({ nodes: [] }).openNode('n9'))"
    assert page.run(f"{opened}.catch(error => error.message)") == "n9 is no longer in the cluster"


def event(at_ms: int, node: str, what: str, *peers: str, term: int = 2) -> dict[str, Any]:
    """Build a Raft event in the server's format."""
    return {"at_ms": at_ms, "node": node, "event": what, "peers": peers, "term": term}


CUT_OFF = (
    event(1_000, "n1", "became_leader"),
    event(1_010, "n2", "became_follower", "n1"),
    event(5_000, "n1", "partitioned", "n2", "n3"),
    event(5_001, "n2", "partitioned", "n1"),
    event(5_001, "n3", "partitioned", "n1"),
    event(6_500, "n3", "became_leader", term=3),
    event(6_510, "n2", "became_follower", "n3", term=3),
    event(6_600, "n1", "no_quorum"),
    event(9_000, "n1", "healed", "n2", "n3"),
)
KILLED = (  # n1 has forgotten its events: only n2 knows that it led
    event(1_010, "n2", "became_follower", "n1"),
    event(5_000, "n2", "peer_exited", "n1"),
    event(5_001, "n3", "peer_exited", "n1"),
    event(5_400, "n3", "became_leader", term=3),
    event(9_000, "n1", "started", term=3),
)


@pytest.mark.parametrize(
    ("events", "expected", "without_leader"),
    [
        (
            CUT_OFF,
            ["n1 elected, term 2", "n1 is partitioned", "n3 elected, term 3", "n1 is back"],
            [5_000, 6_500],
        ),
        (KILLED, ["n1 elected, term 2", "n1 is down", "n3 elected, term 3", "n1 is back"], [5_000, 5_400]),
    ],
    ids=["partitioned", "killed"],
)
def test_what_the_timeline_shows_about_an_election(
    page: Page, events: tuple[dict[str, Any], ...], expected: list[str], without_leader: list[int]
) -> None:
    shown = page.run(
        "import('/page/raft-history.js').then(raft => {"
        f"const events = {json.dumps(events)};"
        "const absences = [...raft.findDowntimes(events), ...raft.findPartitions(events, ['n1', 'n2', 'n3'])];"
        "const leads = raft.findLeaderships(events, absences);"
        "return { marks: raft.buildMarkers(leads, absences).map(mark => mark.text),"
        "gaps: raft.findLeaderGaps(leads) } })"
    )
    assert shown["marks"] == expected
    assert shown["gaps"] == [{"start": without_leader[0], "end": without_leader[1]}]
