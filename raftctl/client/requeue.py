"""The ``Retry`` RPC, which requeues failed and cancelled tasks."""

from collections.abc import Mapping

from raftctl.base.identifiers import is_job
from raftctl.base.text import pluralize
from raftctl.client import models as m
from raftctl.client.calls.requests import MAX_BATCH_SIZE, set_request_age
from raftctl.client.routing.sender import Sender
from raftctl.client.wire import decode_error
from raftd.errors import EVICTED, Rejected
from raftd.pb import scheduler_pb2 as pb
from raftd.spec.resources import new_resources
from raftd.wire.proto_mapper import ProtoMapper

_REQUEUED = ProtoMapper(m.Requeued, pb.RetryResult, only_record=["id", "error"], only_message=["skip_error"])


async def requeue(sender: Sender, request_ids: Mapping[str, str], mem: str) -> list[m.Requeued]:
    """Retry tasks and jobs, and return each one's result.

    Args:
        request_ids: the idempotency key for each task or job id.
        mem: the new memory request; empty to keep it.
    """
    items = [_encode_item(ident, request_id, mem) for ident, request_id in request_ids.items()]
    replies: list[pb.RetryReply] = []
    for start in range(0, len(items), MAX_BATCH_SIZE):
        request = pb.RetryRequest(items=items[start : start + MAX_BATCH_SIZE])
        replies += (await sender.call(lambda s: s.scheduler.Retry, request, before_send=_set_ages)).replies
    return [_decode_reply(ident, reply) for ident, reply in zip(request_ids, replies, strict=True)]


def _set_ages(request: pb.RetryRequest) -> None:
    for item in request.items:
        set_request_age(item)


def _encode_item(ident: str, request_id: str, mem: str) -> pb.RetryItem:
    item = pb.RetryItem(job_id=ident) if is_job(ident) else pb.RetryItem(task_id=ident)
    item.request_id, item.memory_mib = request_id, new_resources(mem, 0, {}).memory_mib
    return item


def _decode_reply(ident: str, reply: pb.RetryReply) -> m.Requeued:
    error = (
        decode_error(reply.error) if reply.HasField("error") else _incomplete_retry_error(ident, reply.result)
    )
    return _REQUEUED.from_message(reply.result, id=ident, error=error)


def _incomplete_retry_error(ident: str, result: pb.RetryResult) -> Rejected | None:
    problems, hint = [], "resubmit the missing tasks"
    if result.evicted_count:
        problems.append(f"{pluralize(result.evicted_count, 'task')} {EVICTED}")
    if result.skipped_count:
        cause = decode_error(result.skip_error)
        problems.append(f"{pluralize(result.skipped_count, 'task')} skipped ({cause.message})")
        hint = cause.hint or hint
    return Rejected(f"the retry of {ident} is incomplete: {'; '.join(problems)}", hint) if problems else None
