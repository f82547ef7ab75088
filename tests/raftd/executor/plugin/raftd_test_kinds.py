"""Task kinds in an installed package, as a user would write them."""

import os
import select
import signal
import sys
import threading
import time
from pathlib import Path

from raftd.tasks.context import AttemptCancelled, AttemptFailed, TaskContext, current_context
from raftd.tasks.registry import Args, task


@task("test-bytes")
def give_bytes(ctx: TaskContext, args: Args) -> bytes:
    """Return the requested number of bytes."""
    return b"x" * int(args[0])


@task("test-blob")
def give_blob(ctx: TaskContext, args: Args) -> bytes:
    """Return a blob's contents."""
    return ctx.blobs.get(args[0]).read_bytes()


@task("test-text")
def give_text(ctx: TaskContext, args: Args) -> str:
    """Return a string with a lone surrogate, as Python does for file names that are not UTF-8."""
    return "x\udce9"


@task("test-isolated", isolated=True)
def isolated(ctx: TaskContext, args: Args) -> str:
    """Perform the action named by the first argument, in a separate process."""
    if args[0] == "raise":
        raise ValueError("as asked")
    if args[0] == "thread":
        threading.Thread(target=time.sleep, args=(1000,)).start()
        print("started", end="")
    if args[0] == "close":
        os.closerange(0, 1 << 20)
    if args[0] == "die":
        os._exit(7)
    if args[0] == "trap":
        signal.signal(signal.SIGTERM, lambda *_: os._exit(0) if args[1] == "_exit" else sys.exit(143))
        print("up")
        while True:
            select.select([], [], [], 0.005)
    if args[0] == "wait":
        try:
            print("up")
            select.select([], [], [])
        except AttemptCancelled:
            print("tidied")
            raise
    return f"{os.getpid()} {ctx.payload.decode()}"


@task("test-fails")
def fails(ctx: TaskContext, args: Args) -> None:
    """Fail with a result of the requested size."""
    raise AttemptFailed("as  asked", b"e" * int(args[0]))


@task("test-puts")
def puts(ctx: TaskContext, args: Args) -> str:
    """Store a blob, from memory or from a file."""
    if args[0] == "bytes":
        return ctx.blobs.put(b"eight")
    if args[0] == "file":
        Path("made").write_bytes(b"nine")
        return ctx.blobs.put(ctx.workdir / "made")
    return ctx.blobs.put(Path(args[0]))


@task("test-puts-isolated", isolated=True)
def puts_isolated(ctx: TaskContext, args: Args) -> str:
    """Store a blob like ``puts``, but in a separate process."""
    digest = puts.run(ctx, args)
    assert isinstance(digest, str)
    return ctx.blobs.get(digest).read_text() + " " + digest


@task("test-who")
def who(ctx: TaskContext, args: Args) -> str:
    """Return the context's fields, and check that ``current_context`` works in another thread."""
    found: list[object] = []

    def look() -> None:
        found.append(current_context())
        ctx.progress(0.5, "from a thread")
        try:
            ctx.blobs.put(b"x")
        except RuntimeError as error:
            ctx.log(str(error))

    thread = threading.Thread(target=look)
    thread.start()
    thread.join()
    assert found == [ctx]
    assert ctx.workdir == Path.cwd()
    return (
        f"{ctx.task_id} {ctx.attempt} {ctx.fencing_token} {ctx.array_index} {ctx.payload!r} {ctx.cancelled}"
    )


def allocate(args: Args) -> None:
    """Allocate memory briefly (``memory``) or forever (``held``)."""
    what, amount = args[0], int(args[1])
    if what == "memory":
        kept = bytearray(amount)
        print(len(kept))
    elif what == "held":
        kept = bytearray(b"x") * amount
        select.select([], [], [])


@task("test-greedy")
def greedy_here(ctx: TaskContext, args: Args) -> None:
    """Call `allocate` in a shared interpreter."""
    allocate(args)


@task("test-greedy-isolated", isolated=True)
def greedy_isolated(ctx: TaskContext, args: Args) -> None:
    """Call `allocate` in a separate process."""
    allocate(args)
