"""Background jobs: function calls that are submitted like programs, and that any process can collect later."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from typing import Any

from raftctl.calls.call import Call
from raftctl.calls.futures import Future, extract_futures
from raftctl.calls.serialization import pickling
from raftctl.calls.serialization.parts import pickle_call
from raftctl.calls.submitter import CallSubmitter, validate_callable
from raftctl.client import wire
from raftctl.client.models import Accepted, Task
from raftctl.client.routing.retry import retry
from raftctl.client.submission import EnqueueOptions, Submission, resolve_synonym
from raftctl.client.submit.content_digest import digest_content
from raftctl.client.submit.request_ids import request_age_ms
from raftd import errors
from raftd.spec.task_variables import BACKGROUND_JOB, SINGLE_CALL_VARIABLE


def prepare(
    submitter: CallSubmitter, fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Call:
    """Validate and pickle a background job on the calling thread. See `BlockingCaller.enqueue` for the errors."""
    submitter.session.fork_guard.check()
    validate_callable(fn)
    _validate_arguments(fn, args, kwargs)
    options = submitter.template
    _validate_options(options)
    if (sharing := submitter.runtime_env.sharing) is not None and sharing.patterns:
        hint = "files=client.upload_files(...); the job's new files are its outputs"
        raise errors.InvalidRequest("a background job cannot share your directory", hint, "share")
    if extract_futures(args, kwargs)[2]:
        raise errors.InvalidArguments(
            "enqueue cannot take a future as an argument",
            "pass future.result(), or use after= and pass its task id",
        )
    packer = submitter.runtime_env.without_forwarding
    references = packer.new_references()
    pickled = pickle_call(fn, args, kwargs, references)
    env = packer.pack(references)
    name = options.name or pickling.function_name(fn)
    message = submitter.build_message(name, env, options.priority, is_chunk=False)
    message.env[SINGLE_CALL_VARIABLE] = BACKGROUND_JOB
    if options.request_id:
        # Lazy: it imports every type that it supports.
        from raftctl.calls.fingerprint import fingerprint

        message.fingerprint = fingerprint(fn, args, kwargs)
    return Call(Future(), message, pickled, env.blobs, request_id=options.request_id)


def _validate_arguments(fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raise TypeError if a function does not take these arguments. Nobody may be waiting when the job fails."""
    if hasattr(fn, "__signature__"):  # it can declare less than it accepts, as a Pydantic model does
        return
    try:
        signature = inspect.signature(fn, follow_wrapped=False)  # a decorator may take more
    except (TypeError, ValueError):  # native code need not have a signature
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        unknown = (resolve_synonym(name) for name in kwargs if name not in signature.parameters)
        options = ", ".join(f"{name}=..." for name in unknown if name in EnqueueOptions.__optional_keys__)
        hint = f"client.with_options({options or '...'}).enqueue(fn, *args, **kwargs)"
        raise TypeError(f"cannot enqueue {pickling.function_name(fn)}: {error}; try: {hint}") from None


def _validate_options(options: Submission) -> None:
    if options.request_id and options.cron:  # a repeat would keep the previous deployment's code
        raise errors.InvalidRequest(
            "a scheduled function cannot have one", "name= and replace=True", "request_id"
        )
    if options.replace and not options.name:  # it would replace any schedule of an equally named function
        raise errors.InvalidRequest("the schedule has no name", "add name=", "replace")
    if request_age_ms(options.request_id) is not None:  # the original had no fingerprint to compare with
        raise errors.InvalidRequest(
            "a generated id cannot be repeated", "your own id, from the start", "request_id"
        )


async def submit(submitter: CallSubmitter, call: Call) -> Accepted:
    """Upload and submit a prepared job. The driver never sees it, so nothing in this process can cancel it."""
    connection, blobs = submitter.session.connection, call.input_blobs()
    deadline_s = time.monotonic() + connection.sender.timeout_s

    async def send() -> Accepted:
        submitter.session.driver.inbox.check_open()
        try:
            if call.template.fingerprint:
                call.template.content_digest = await digest_content(
                    connection.blobs,
                    call.request_id,
                    submitter.runtime_env.explicit_env,
                    submitter.template.files,
                )
            await connection.blobs.store(blobs)
        except errors.Unavailable as failure:
            raise await connection.sender.explain(failure) from failure
        return await connection.submitter.submit_alone(call.encode())

    def should_retry(error: errors.RaftdError) -> bool:
        if isinstance(error, errors.BlobNotFound) and not call.was_reuploaded:  # a cached upload was lost
            call.was_reuploaded = True
            connection.blobs.invalidate(blobs)
            return True
        return type(error) is errors.Overloaded and time.monotonic() < deadline_s

    accepted = await retry(send, should_retry)
    connection.submitter.on_accepted(accepted, call.template)
    return accepted


def validate_collectable(task: Task, owner: str) -> None:
    """Raise unless a task's result is the pickled outcome of one call by `owner`. See `AsyncClient.future`."""
    task_id = task.task_id
    wire.reject_redacted(task)
    wire.reject_schedule(task)
    if task.kind != "python":
        raise errors.InvalidRequest(
            f"{task_id} is a {task.kind} task, not a function call", f"result({task_id!r})"
        )
    if task.owner != owner:
        raise errors.PermissionDenied(
            f"{task_id} belongs to {task.owner or 'another owner'}, and unpickling its result could run their code",
            f"future({task_id!r}, owner={task.owner!r}) if you trust them",
        )
    if task.job_id:
        raise errors.InvalidRequest(f"{task_id} is part of a map", f"futures({task.name!r})")
    if not task._single_call:  # noqa: SLF001  # not in the public API
        raise errors.InvalidRequest(
            f"{task_id} is a chunk of calls, or was submitted by a client older than 1.1",
            "enqueue each call, or use a named map and futures(name)",
        )
