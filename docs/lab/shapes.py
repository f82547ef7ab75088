"""What the page gets from Python, as JSON. Nodes are numbers; sentences call node 1 "S1", as the paper does.

The page calls ``docs.lab.engine.Lab().call(name, argument)``, which returns a ``View``:

    call("open", address)    the part of the address after "#": "" is free play, "lesson=NAME" a lesson or a solution
    call("go", "12")         go to a step
    call("next", "")         go to the next step; after the last one, run the command ``step``
    call("do", command)      forget the steps after this one, and run a command
    call("off", "a,b")       run the same commands with exactly these rules switched off

The commands for "do":

    step                     the oldest message arrives; without messages, time passes until a timer ends
    arrive ID, drop ID       this message arrives, or is lost
    submit N                 a client asks node N for the next Occupy or Vacate
    campaign N               the election timer of N ends now
    read N, snapshot N, crash N, restart N
    sever A B, mend A B      cut or repair a link in both directions
    isolate N..., heal       cut off a group; repair all links
    change N +6, change N -2 ask N to add a member (which starts, if it is new), or to remove one
"""

from msgspec import Struct


class LogEntry(Struct):
    """An entry of a log."""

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
    voters: list[int]  # the members, as this node knows them
    elapsed: int  # the election timer in ticks; on a leader, the heartbeat timer
    timeout: int
    commit: int
    snapshot: int  # the last index that a snapshot has replaced; `log` begins after it
    log: list[LogEntry]
    next: dict[int, int]  # by follower; empty unless this node leads
    match: dict[int, int]
    executing: dict[str, str]  # task -> node
    free: list[str]


class Packet(Struct):
    """A message between two nodes."""

    id: int
    sender: int
    receiver: int
    kind: (
        str  # "RequestVote", "PreVote", "AppendEntries", "Heartbeat", "InstallSnapshot", these + "Reply", ...
    )
    ok: bool | None  # whether a reply says yes; None for a request
    entries: list[LogEntry]
    fields: dict[str, str]  # under the paper's names


class Function(Struct):
    """A function of the real core, with the patches of the rules that are off."""

    name: str
    file: str
    line: int
    source: str


class Property(Struct):
    """A safety property. `proof` is empty as long as it holds."""

    name: str
    meaning: str
    proof: str
    nodes: list[int]
    entries: list[tuple[int, int]]  # index and term


class Frame(Struct):
    """The cluster after a step."""

    sentence: str
    section: str  # for example "Paper §5.2"
    function: Function | None  # None if the core did not run
    actor: int  # the node that has acted; 0 for none
    message: Packet | None  # the message that has arrived or was lost in this step
    lost: bool
    nodes: list[Node]
    messages: list[Packet]  # on their way, oldest first
    cuts: list[tuple[int, int]]  # sender and receiver
    properties: list[Property]
    stopped: str  # why the core has stopped; then no step can follow this one


class View(Struct):
    """The answer to a call. After an error, the lab is as it was before the call."""

    error: str
    address: str
    position: int  # from 0 to `length`
    length: int
    off: list[str]
    lesson: str  # its name; empty in free play
    narration: str  # the lesson's comment on this step; empty after the student has left the lesson
    finished: bool  # whether this is the last step of the lesson
    frame: Frame
