"""Limits the task records that one log entry reads. A few bytes of a request can reference thousands."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from raftd.errors import InvalidRequest
from raftd.scheduler.reads.job_progress import sample_spec
from raftd.scheduler.rules.upstream_files import input_sources
from raftd.scheduler.state import commands
from raftd.scheduler.state.replicated import State
from raftd.services.scheduler.validation import MAX_TASKS, Request, request_specs


def check_retries(state: State, retries: Sequence[commands.Retry]) -> None:
    """Reject retries that ``split_by_reads`` cannot make cheap. A single one is always valid.

    Resends of accepted retries do not count, because they only repeat their replies.

    Raises:
        InvalidRequest: a job is repeated, or the retries with overrides read too many tasks together.
    """
    retries = [retry for retry in retries if state.requests.get(retry.request_id) is None]
    for job_id, count in Counter(retry.job_id for retry in retries if retry.job_id).items():
        if count > 1:
            raise InvalidRequest(f"the retry names j{job_id} {count} times", hint="name each job once")
    sizes: dict[int, int] = {}
    limit = MAX_TASKS
    for retry in retries:
        if retry.has_overrides:
            _, own_sizes = _find_reads(state, retry)
            sizes |= own_sizes
            limit = max(limit, sum(own_sizes.values()))
    if (total := sum(sizes.values())) > limit:
        raise InvalidRequest(
            f"cannot change limits or files in one retry that involves {len(sizes)} jobs with {total} tasks "
            f"(limit: {MAX_TASKS} tasks, or one id)",
            hint="split the command. If some of the ids depend on others, cancel those first, or they rerun unchanged",
        )


def split_by_reads(state: State, requests: Sequence[Request]) -> Iterator[tuple[Sequence[Request], int]]:
    """Yield (group, read count) pairs, where each group reads at most roughly ``MAX_TASKS`` records.

    The caller proposes each group after the previous one is applied, so other clients' requests can interleave.
    A retry with overrides starts no group, or an earlier retry could requeue its tasks as dependents, unchanged.
    ``check_retries`` limits those.
    """
    start = total = 0
    shared_ids: set[int] = set()  # an entry's retries share what they read from a job
    for position, request in enumerate(requests):
        input_count, sizes = _find_reads(state, request)
        if not input_count and not sizes:
            continue
        count = input_count + sum(size for job_id, size in sizes.items() if job_id not in shared_ids)
        has_overrides = isinstance(request, commands.Retry) and request.has_overrides
        if total and count and total + count > MAX_TASKS and not has_overrides:
            yield requests[start:position], total
            start, total, count = position, 0, input_count + sum(sizes.values())
            shared_ids.clear()
        total += count
        if isinstance(request, commands.Retry):
            shared_ids.update(sizes)
    yield requests[start:], total


def estimate_reads(state: State, request: Request) -> int:
    """Estimate how many task records applying a request reads."""
    input_count, sizes = _find_reads(state, request)
    return input_count + sum(sizes.values())


def _find_reads(state: State, request: Request) -> tuple[int, dict[int, int]]:
    """Return a request's number of inputs, and the size of each job that applying it reads in full, by id."""
    if isinstance(request, commands.Submit) and not request.spec.inputs:
        return 0, {}
    sizes, specs = {}, request_specs(request)
    if isinstance(request, commands.Retry):
        if (job := state.jobs.get(request.job_id or 0)) is not None:
            sizes[job.id], specs = job.total, [sample_spec(state, job)]
        elif (task := state.tasks.get(request.task_id or 0)) is not None:
            specs = [task.spec]
            if (job := state.jobs.get(task.job_id or 0)) is not None and not job.kind:
                sizes[job.id] = job.total  # the rule sorts the whole graph
    inputs = [pattern for spec in specs for pattern in spec.inputs]
    sources = filter(None, [state.jobs.get(source.target) for source in input_sources(inputs) if source.job])
    return len(inputs), sizes | {source.id: source.total for source in sources if source.finished_at_ms}
