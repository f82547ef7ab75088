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
def return_bytes(ctx: TaskContext, args: Args) -> bytes:
    """Return the requested number of bytes."""
    return b"x" * int(args[0])


@task("test-blob")
def return_blob(ctx: TaskContext, args: Args) -> bytes:
    """Return a blob's contents."""
    return ctx.blobs.get(args[0]).read_bytes()


@task("test-text")
def return_text(ctx: TaskContext, args: Args) -> str:
    """Return a string with a lone surrogate, as Python does for file names that are not UTF-8."""
    return "x\udce9"


@task("test-isolated", isolated=True)
def isolated(ctx: TaskContext, args: Args) -> str:
    """Perform the action named by the first argument, in a separate process."""
    if args[0] == "raise":
        raise ValueError("boom")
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
            print("cleaned up")
            raise
    return f"{os.getpid()} {ctx.payload.decode()}"


@task("test-fails")
def fail_with_result(ctx: TaskContext, args: Args) -> None:
    """Fail with a result of the requested size."""
    raise AttemptFailed("expected  failure", b"e" * int(args[0]))  # the slot collapses whitespace


@task("test-puts")
def put_blob(ctx: TaskContext, args: Args) -> str:
    """Store a blob, from memory or from a file."""
    if args[0] == "bytes":
        return ctx.blobs.put(b"from bytes")
    if args[0] == "file":
        Path("output").write_bytes(b"from file")
        return ctx.blobs.put(ctx.workdir / "output")
    return ctx.blobs.put(Path(args[0]))


@task("test-puts-isolated", isolated=True)
def put_blob_isolated(ctx: TaskContext, args: Args) -> str:
    """Store a blob like ``put_blob``, but in a separate process."""
    digest = put_blob.run(ctx, args)
    assert isinstance(digest, str)
    return ctx.blobs.get(digest).read_text() + " " + digest


@task("test-who")
def describe_context(ctx: TaskContext, args: Args) -> str:
    """Return the context's fields, and check that ``current_context`` works in another thread."""
    contexts: list[object] = []

    def use_context() -> None:
        contexts.append(current_context())
        ctx.progress(0.5, "from a thread")
        try:
            ctx.blobs.put(b"x")
        except RuntimeError as error:
            ctx.log(str(error))

    thread = threading.Thread(target=use_context)
    thread.start()
    thread.join()
    assert contexts == [ctx]
    assert ctx.workdir == Path.cwd()
    return (
        f"{ctx.task_id} {ctx.attempt} {ctx.fencing_token} {ctx.array_index} {ctx.payload!r} {ctx.cancelled}"
    )


def allocate(args: Args) -> None:
    """Allocate memory briefly (``memory``) or forever (``held``)."""
    mode, amount = args[0], int(args[1])
    if mode == "memory":
        data = bytearray(amount)
        print(len(data))
    elif mode == "held":
        data = bytearray(b"x") * amount
        select.select([], [], [])


@task("test-greedy")
def allocate_shared(ctx: TaskContext, args: Args) -> None:
    """Call `allocate` in a shared interpreter."""
    allocate(args)


@task("test-greedy-isolated", isolated=True)
def allocate_isolated(ctx: TaskContext, args: Args) -> None:
    """Call `allocate` in a separate process."""
    allocate(args)
