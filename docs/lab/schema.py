"""The JSON interface between the engine and the front end. Node 1 is displayed as server "S1", as in the paper.

The front end calls ``docs.lab.engine.Lab().call(name, argument)``, which returns a ``View``:

    call("open", fragment)   load a URL fragment: "" is free play, "lesson=NAME" a lesson or solution
    call("go", "12")         jump to a step
    call("next", "")         advance one step; after the last one, run the ``step`` command
    call("do", command)      discard all later steps and run a command
    call("resume", "")       discard the student's commands and restore the rest of the lesson
    call("off", "a,b")       replay the same commands with exactly these rules disabled

Commands for "do":

    step                     deliver the oldest message, or tick until a timeout elapses if there is none
    arrive ID, drop ID       deliver or drop a message
    submit N                 propose the next Occupy or Vacate to node N
    campaign N               force an election timeout on N
    read N, snapshot N, crash N, restart N
    sever A B, mend A B      disconnect or restore a link in both directions
    isolate N..., heal       partition a group from the rest; restore all links
    change N +6, change N -2 ask N to add a member (starting it if it is new) or remove one
"""

from msgspec import Struct


class LogEntry(Struct):
    """A log entry."""

    index: int
    term: int
    kind: str  # "occupy", "vacate", "no-op", "members" or "other"
    text: str  # for example "Occupy t1 n1"


class Node(Struct):
    """A node. If it is down, this is its state at the crash."""

    id: int
    role: str  # "follower", "pre_candidate", "candidate", "leader" or "down"
    term: int
    vote: int  # 0 for none
    votes: list[int]  # the nodes whose votes a candidate has counted
    voters: list[int]  # according to this node's configuration
    ticks_left: int | None  # until the election timeout; None for leaders, non-voters and crashed nodes
    commit: int
    snapshot: int  # the last index included in the snapshot; `log` begins after it
    log: list[LogEntry]
    next: dict[int, int]  # by follower; empty unless this node is the leader
    match: dict[int, int]
    executing: dict[str, str]  # task -> worker
    free: list[str]


class Packet(Struct):
    """A message between two nodes."""

    id: int
    sender: int
    receiver: int
    kind: str  # for example "RequestVote", "AppendEntriesReply" or "Heartbeat"
    ok: bool | None  # whether a reply reports success; None for a request
    entries: list[LogEntry]
    fields: dict[str, str]  # under the paper's names


class Function(Struct):
    """A function of the Raft core, patched for any disabled rules."""

    name: str
    file: str
    line: int
    source: str


class Property(Struct):
    """A safety property. `violation` is empty as long as it holds."""

    name: str
    meaning: str
    violation: str
    nodes: list[int]
    entries: list[tuple[int, int]]  # index and term


class Frame(Struct):
    """The cluster after a step."""

    sentence: str
    section: str  # for example "Paper §5.2"
    function: Function | None  # None if the core did not run
    executed_lines: list[int]  # the lines of `function` that ran, numbered as in its file
    timed_out: list[int]  # nodes whose election timeout elapsed in this step
    timer_scale: int  # upper bound on election timeouts, in ticks
    actor: int  # the node that acted; 0 for none
    message: Packet | None  # the message delivered or dropped in this step
    lost: bool
    nodes: list[Node]
    messages: list[Packet]  # in flight, oldest first
    blocked_links: list[tuple[int, int]]  # sender and receiver
    properties: list[Property]
    stopped: str  # why the core halted; if set, this is the last step


class View(Struct):
    """The response to a call. A failed call changes nothing, except that "off" keeps the steps it could replay."""

    error: str
    fragment: str
    position: int  # from 0 to `length`
    length: int
    off: list[str]
    lesson: str  # its name; empty in free play
    narration: str  # the lesson's comment on this step; empty after the student has left the lesson
    finished: bool  # whether this is the last step of the lesson
    diverged: bool  # whether the student has replaced or extended the lesson's steps
    history: list[str]  # sentences of the last few steps before this one, oldest first
    frame: Frame
