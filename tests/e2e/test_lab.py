"""The Raft lab as a student uses it, with the mouse and the keyboard. ``scripts/nightly lab`` runs this file."""

import re
import signal
import subprocess
from collections.abc import Iterator
from urllib.request import urlopen

import pytest

from docs.lab.lessons import LESSONS, RULES
from tests.e2e.lab_page import ROOT, TIMEOUT_S, LabPage, serve_lab

pytestmark = [pytest.mark.check("lab"), pytest.mark.browser, pytest.mark.nightly, pytest.mark.requires("npm")]

VIOLATED = "#properties .violated"
IN_FLIGHT = ".message:not(.arrived, .lost)"
VIOLATES = {
    "compare-logs": "Leader Completeness",
    "vote-once": "Election Safety",
    "own-term": "Leader Completeness",
    "confirm-reads": "Linearizable Reads",
}
TIMERS = "[...document.querySelectorAll('.node')].map(node => node.style.getPropertyValue('--timer'))"
LOADING_TEXT = "document.querySelector('#loading-text')?.textContent"


@pytest.fixture(scope="module")
def shared_lab() -> Iterator[LabPage]:
    with serve_lab() as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: LabPage) -> Iterator[LabPage]:
    """Yield the lab in free play. Fail on any page error or request outside the lab's directory."""
    shared_lab.page.errors.clear()
    shared_lab.set_preferences()
    shared_lab.press("Escape")
    shared_lab.open()
    yield shared_lab
    requests = shared_lab.page.run("performance.getEntriesByType('resource').map(entry => entry.name)")
    assert f"{shared_lab.url}lab.zip" in requests
    assert [url for url in requests if not url.startswith(shared_lab.url)] == []
    assert shared_lab.page.errors == []


def read_state(lab: LabPage) -> list[str]:
    """Return the cluster state as displayed."""
    return [
        lab.text("#nodes, #messages, #sentence, #narration, #history, #tables, #violation, #properties"),
        # The class "changed" depends on the step that was shown before.
        lab.page.run("document.querySelector('#logs').innerHTML").replace(" changed", "").replace(' "', '"'),
        *lab.page.run(TIMERS),
    ]


def read_slider(lab: LabPage, attribute: str = "value") -> int:
    """Return the number of the current step, or with "max" of the last one."""
    return int(lab.page.run(f"document.querySelector('#position').{attribute}"))


def node_selector(number: int) -> str:
    return f".node:nth-child({number})"


def settle(lab: LabPage) -> None:
    """Step until no message is in flight."""
    while lab.text(IN_FLIGHT):
        lab.press("ArrowRight")
        assert not lab.text("#notice")


def elect(lab: LabPage, number: int) -> None:
    lab.click(node_selector(number))
    lab.click("#campaign")
    settle(lab)
    assert f"S{number}" in lab.text(".node.leader")


def tab_to(lab: LabPage, selector: str) -> None:
    for _ in range(100):
        lab.press("Tab")
        if lab.page.run(f"document.activeElement.matches('{selector}')"):
            return
    pytest.fail(f"Tab does not reach {selector}")


@pytest.mark.parametrize("name", LESSONS)
def test_lesson_plays_to_completion(lab: LabPage, name: str) -> None:
    lesson = LESSONS[name]
    lab.set_preferences(motion=name == "election")  # without a graphics card, animations are slow
    if name not in RULES:
        lab.click("#show-lessons")
    menu = "#rules" if name in RULES else "#lessons"
    lab.click(f"{menu} a[href='#lesson={name}']")
    lab.page.wait("document.querySelector('#question').textContent", TIMEOUT_S)
    assert lab.text("#question") == lesson.question

    lab.page.run("{ const speed = document.querySelector('#speed'); speed.value = speed.max }")
    while read_slider(lab) < read_slider(lab, "max"):  # it pauses when a property is violated
        lab.click("#play")
        lab.page.wait("document.querySelector('#play').textContent == 'Play'", TIMEOUT_S)
        assert not lab.text("#notice")

    assert bool(lab.text(VIOLATED)) == bool(lesson.off)
    lab.click("#solved summary")
    assert lab.text("#answer") == lesson.answer


@pytest.mark.parametrize("name", RULES)
def test_solution_violates_property_only_with_rule_disabled(lab: LabPage, name: str) -> None:
    lab.open(f"lesson={name}")
    lab.press("End")
    assert VIOLATES[name] in lab.text(VIOLATED)
    assert re.search(r"S\d", lab.text("#violation"))
    assert lab.text(".node.evidence")

    # With the rule enabled again, all six properties hold.
    if not lab.text("#rules"):
        lab.click("#rules-title")
    lab.click(f"#rules input[value={name}]")
    assert not lab.text("#notice")
    lab.press("End")
    assert lab.text("#solved"), "all steps have run"
    assert lab.text("#properties").count("✓") == 6


@pytest.mark.parametrize("name", LESSONS)
def test_steps_fit_viewport_and_are_reversible(lab: LabPage, name: str) -> None:
    lab.open(f"lesson={name}")
    states = []
    for step in range(read_slider(lab, "max")):
        states.append(read_state(lab))
        lab.press("ArrowRight")
        assert lab.text("#sentence"), step
        assert lab.text("#section"), step
        page = "document.documentElement"
        assert lab.page.run(f"{page}.scrollHeight <= innerHeight && {page}.scrollWidth <= innerWidth"), step

    while states:
        lab.press("ArrowLeft")
        assert read_state(lab) == states.pop()


@pytest.mark.parametrize("start", ["steps=step*30&at=30", "lesson=own-term&at=12"])
def test_link_restores_state_after_diverging(lab: LabPage, start: str) -> None:
    lab.open(start)
    for selector in (
        "#back",
        "#back",
        node_selector(4),
        "#crash",
        "#next",
        "#next",
        "#next",
        "#next",
        "#back",
    ):
        lab.click(selector)
    # The page changes its fragment after a delay.
    lab.page.wait(f"location.hash.endsWith('crash_4,step*4&at={read_slider(lab)}')", TIMEOUT_S)

    before = read_state(lab), lab.text("#count, #rules-title")
    lab.load(lab.page.run("location.hash.slice(1)"))
    assert (read_state(lab), lab.text("#count, #rules-title")) == before


def test_lesson_can_be_resumed_and_advanced(lab: LabPage) -> None:
    lab.open("lesson=election&at=20")
    before = read_state(lab), lab.text("#count")
    sentence = lab.text("#sentence")

    # Diverge from the lesson, then resume it.
    lab.click("#read")
    assert lab.text("#history li:first-child") == sentence
    lab.click("#back")
    lab.click("#resume")
    assert (read_state(lab), lab.text("#count")) == before

    lab.press("End")
    lab.click("#next-lesson")
    lab.page.wait("document.querySelector('#position').value == 0", TIMEOUT_S)
    assert lab.text("#title") == LESSONS["split-vote"].title


def test_election_timers_share_scale_and_expire(lab: LabPage) -> None:
    lab.open("lesson=election")
    assert lab.page.run(TIMERS) == ["0.5", "0.55", "0.6", "0.65", "0.7"]
    lab.press("ArrowRight")
    assert lab.page.run(TIMERS) == ["0", "0.05", "0.1", "0.15", "0.2"]


@pytest.mark.parametrize("dark", [False, True])
def test_figure_7_terms_have_distinct_colours(lab: LabPage, dark: bool) -> None:
    lab.set_preferences(dark=dark)
    lab.open("lesson=figure-7&at=13")
    colours = "[...document.querySelectorAll('#logs .entry')].map(box => getComputedStyle(box).borderColor)"
    assert len(set(lab.page.run(colours))) == 8  # one per term


def test_node_actions_update_display(lab: LabPage) -> None:
    elect(lab, 1)
    for button, selector, expected in [
        ("#submit", "#tables", "t1"),
        ("#submit", "#workers", "n2 runs t2"),
        ("#snapshot", "#logs", "snapshot"),
        ("[title='Add server S6']", "#tables tr:last-child", "t1"),
        ("[title='Remove server S2']", "#members", "+2"),
        ("#crash", node_selector(1), "down"),
        ("#crash", node_selector(1), "follower"),
    ]:
        lab.click(button)
        settle(lab)
        assert expected in lab.text(selector).lower(), button
    assert "S6" in lab.text("#nodes")


def test_leader_serves_read(lab: LabPage) -> None:
    elect(lab, 1)
    lab.click("#read")
    while "serves the read" not in lab.text("#sentence"):
        assert lab.text(IN_FLIGHT)
        lab.press("ArrowRight")


def test_link_failures_and_partitions(lab: LabPage) -> None:
    for buttons, blocked_links in [
        (["#cuts button"], 1),
        (["#cuts button"], 0),
        (
            ["#show-group", "#group input[value='2']", "#isolate"],
            2 * 3,
        ),  # between two nodes and the other three
        (["#heal"], 0),
    ]:
        for button in buttons:
            lab.click(button)
        assert lab.page.run("document.querySelectorAll('#links .cut').length") == blocked_links


def test_message_shows_fields_and_handler_source(lab: LabPage) -> None:
    elect(lab, 1)
    lab.click("#submit")
    lab.click(".message[title$=S2]")
    assert {"term", "prevLogIndex", "prevLogTerm", "leaderCommit"} <= set(lab.text("#fields dt").split())

    # Drop the entry for S2, and deliver the one for S4.
    lab.click("#drop")
    lab.click(".message[title$=S4]")
    lab.click("#arrive")
    # The first row is the header.
    assert "Occupy" not in lab.text("#logs tr:nth-child(3)")
    assert "Occupy" in lab.text("#logs tr:nth-child(5)")

    # The code view shows the real handler, and highlights lines of its body.
    lab.click("#show-code")
    source = (ROOT / lab.text("#code-name").partition(",")[0]).read_text(encoding="utf-8")
    assert "def " in lab.text("#source")
    assert lab.text("#source mark")
    assert "def " not in lab.text("#source mark")
    assert "".join(lab.text("#source").split()) in "".join(source.split())


def test_keyboard_only_navigation(lab: LabPage) -> None:
    for selector in (node_selector(3), "#campaign", ".message", "#drop", "#next", "#show-code"):
        tab_to(lab, selector)
        lab.press("Enter")
    assert lab.text("#source")

    lab.press("Escape")
    lab.press("5")
    tab_to(lab, "#crash")
    lab.press("Enter")
    assert "S5" in lab.text(".node.down")
    assert read_slider(lab) == 4
    lab.press("Home")
    assert not lab.text(".node.down")


def test_page_follows_dark_mode(lab: LabPage) -> None:
    background = "getComputedStyle(document.body).backgroundColor"
    light = lab.page.run(background)
    lab.set_preferences(dark=True)
    assert lab.page.run(background) != light


@pytest.mark.parametrize(
    "fragment",
    [
        "nonsense",
        "%ff%00=%",
        "lesson=../../../etc/passwd",
        "lesson=<img src=x>",
        "lesson=election&from=9999",
        "off=everything",
        "at=-1",
        "at=7",
        "steps=__import__('js').close()",
        "steps=tick_1_99999999",
        "steps=step*99999",
        "steps=crash_9",
        "steps=arrive_77",
        "steps=step%0Acrash_1",
        pytest.param("steps=" + "heal," * 12_500, id="long"),
    ],
)
def test_invalid_url_shows_recoverable_error(lab: LabPage, fragment: str) -> None:
    lab.open(fragment)
    assert "cannot be opened" in lab.text("#notice")
    assert len(lab.text("#notice")) < 300
    assert not lab.page.run("document.images.length")
    lab.press("ArrowRight")
    assert read_slider(lab) == 1


def test_invalid_initial_url_falls_back_to_free_play(lab: LabPage) -> None:
    lab.load("lesson=paxos")
    assert "paxos" in lab.text("#notice")
    assert "S5" in lab.text("#nodes")


def test_loading_shows_progress(lab: LabPage) -> None:
    watch = f"""window.texts = new Set()
        new MutationObserver(() => texts.add({LOADING_TEXT}))
            .observe(document, {{ subtree: true, childList: true, characterData: true }})"""
    added = lab.page.send("Page.addScriptToEvaluateOnNewDocument", source=watch)
    lab.load()
    lab.page.send("Page.removeScriptToEvaluateOnNewDocument", **added)

    percents = [int(number) for number in re.findall(r"(\d+) ?%", lab.page.run("[...texts].join()"))]
    assert percents == sorted(percents)
    assert percents[0] < percents[-1] == 100


def test_missing_or_corrupt_runtime_shows_error(lab: LabPage) -> None:
    def expect(problem: str) -> None:
        lab.page.send("Network.clearBrowserCache")
        lab.start_loading(lab.url)
        lab.page.wait(f"/could not start.*{problem}/.test({LOADING_TEXT})", TIMEOUT_S)

    path = lab.directory / "pyodide" / "pyodide.asm.wasm"
    content = path.read_bytes()
    try:
        path.unlink()
        expect("404")
        path.write_bytes(content[:1000])
        expect("WebAssembly")
    finally:
        path.write_bytes(content)
        lab.page.send("Network.clearBrowserCache")
        lab.load()
        lab.page.errors.clear()


def test_script_serves_lab_until_interrupted() -> None:
    with subprocess.Popen(
        [ROOT / "scripts" / "lab", "--port", "0"], stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            assert server.stdout
            [url] = re.findall(r"http://127\.0\.0\.1:\d+/", server.stdout.readline())
            with urlopen(f"{url}licences.txt") as response:
                assert b"Pyodide" in response.read()
        finally:
            server.send_signal(signal.SIGINT)
    assert server.returncode == 0
