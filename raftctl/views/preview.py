"""The live display of ``raftctl render``: the image, node outages, the cluster's health and a progress bar."""

from rich.console import Group
from rich.text import Text

from raftctl.base.identifiers import parse_id
from raftctl.base.progress_bar import TaskProgress
from raftctl.client.models import Attempt, AttemptOutcome, Task, TaskState
from raftctl.client.reads.cluster_view import ClusterView
from raftctl.views.canvas import Canvas, Rgb
from raftctl.views.headline import render_headline
from raftctl.views.occupancy import find_unhealthy
from raftctl.views.outages import OutageLog
from raftd.render.frame import FrameSpec, TileRect

RUNNING_COLOUR = (95, 215, 255)
STRANDED_COLOUR = (255, 95, 95)
TAKEOVER_COLOUR = (255, 215, 95)
MAX_OUTAGES = 3


def list_interrupted(task: Task) -> list[Attempt]:
    """Return the attempts that were lost, crashed or ran out of memory."""
    outcomes = (AttemptOutcome.LOST, AttemptOutcome.CRASHED, AttemptOutcome.OUT_OF_MEMORY)
    return [attempt for attempt in task.attempts if attempt.outcome in outcomes]


def _get_assigned_node(task: Task) -> str | None:
    """Return the node that is executing a task according to the scheduler. It may have failed since."""
    attempt = task.last_attempt
    if attempt and attempt.outcome is AttemptOutcome.RUNNING and not attempt.prefetched:
        return attempt.node
    return None


class Preview:
    """The displayed state of one render job. Callers supply the updates and the time.

    Attributes:
        canvas: the image, to which the caller adds finished tiles. It is drawn only with `show_image`.
    """

    def __init__(self, job_id: str, frame: FrameSpec, *, show_image: bool) -> None:
        self.canvas = Canvas(TileRect(0, 0, frame.width, frame.height), caption_lines=MAX_OUTAGES + 1)
        self._job_id = job_id
        self._frame = frame
        self._show_image = show_image
        self._tasks: dict[str, Task] = {}
        self._progress = TaskProgress(job_id, frame.tile_count)
        self._outages = OutageLog()
        self._headline = Text("Checking the cluster ...", "dim")
        self._unhealthy: set[str] = set()
        self._leader_seen_ms = 0
        self._is_paused = False

    def record_task(self, task: Task) -> None:
        """Record the current state of a tile's task."""
        self._tasks[task.task_id] = task

    def record_view(self, view: ClusterView, elapsed_ms: int) -> None:
        """Record the cluster's health, `elapsed_ms` into the render."""
        if view.status.leader:
            self._leader_seen_ms = elapsed_ms
        self._headline = render_headline(view, elapsed_ms - self._leader_seen_ms)
        self._unhealthy = set(find_unhealthy(view))
        self._is_paused = any(job.paused for job in view.status.jobs if job.job_id == self._job_id)
        self._outages.record_view(view, elapsed_ms)

    def record_error(self, message: str) -> None:
        """Record that the cluster cannot be queried, so no tile is known to be running."""
        self._headline = Text(message, "bold red")
        self._unhealthy.update(filter(None, map(_get_assigned_node, self._tasks.values())))

    def render_live(self) -> Group:
        """Render the display for a job in progress."""
        tasks = self._tasks.values()
        running = [
            task.task_id
            for task in tasks
            if (node := _get_assigned_node(task)) and node not in self._unhealthy
        ]
        if tasks:  # a resumed job's finished tiles must not count towards the rate
            finished = sum(task.state.terminal for task in tasks)
            self._progress.update(finished=finished, running=len(running), failed=0, paused=self._is_paused)
        self._progress.straggler = f"waiting for {min(running, key=parse_id)}" if running else ""
        headline = Text.assemble(self._headline, no_wrap=True, overflow="ellipsis")
        return Group(self.render_result(), headline, self._progress)

    def render_result(self) -> Group:
        """Render the part that stays on the screen: the image and the outages."""
        outages = self._outages.render(MAX_OUTAGES)
        if not self._show_image:
            return Group(*outages)
        self.canvas.labels = {
            self._frame.tile_rect(task.array_index or 0): label
            for task in self._tasks.values()
            if (label := self._label_tile(task))
        }
        return Group(self.canvas, *outages)

    def _label_tile(self, task: Task) -> tuple[str, Rgb] | None:
        """Return a tile's label and its colour. A takeover stays labelled, since it may be too brief to notice."""
        node = _get_assigned_node(task)
        if node in self._unhealthy:
            return f"{node}✗", STRANDED_COLOUR
        if interrupted := list_interrupted(task):
            successor = task.attempts[-1].node if task.state is TaskState.SUCCEEDED else node
            return f"{interrupted[-1].node}→{successor or '?'}", TAKEOVER_COLOUR
        return (node, RUNNING_COLOUR) if node else None
