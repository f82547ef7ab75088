"""An empty list of ids or names selects nothing. The cases are generated from the SDK's signatures."""

import inspect
import re
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any

from raftctl import AsyncClient, Client, Purged
from raftd.pb import scheduler_pb2 as pb
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster

OTHER_ARGUMENTS = {"older_than": 0, "priority": 5, "node": "n1"}
"""Required arguments, and filters that match everything."""


def is_selection(parameter: inspect.Parameter) -> bool:
    annotation = str(parameter.annotation)
    if parameter.kind is parameter.VAR_POSITIONAL:
        return bool(re.search(r"\b(Selector|str)\b", annotation))
    return bool(re.search(r"(Iterable|Sequence|Collection|list)\[(m\.)?(Selector|str|Future)\b", annotation))


def empty_calls(client: Client | AsyncClient) -> Iterator[tuple[str, Callable[[], Any]]]:
    """Yield a method's name and a call to it, for each selection parameter and each kind of empty iterable."""
    for owner in (client, client.admin, client.blobs):
        for name, method in inspect.getmembers(owner, inspect.ismethod):
            if name.startswith("_"):
                continue
            parameters = inspect.signature(method).parameters
            others = {key: value for key, value in OTHER_ARGUMENTS.items() if key in parameters}
            empties: list[object] = [[], (), set(), iter(())]
            for parameter in filter(is_selection, parameters.values()):
                for empty in empties:
                    if parameter.kind is parameter.VAR_POSITIONAL:
                        yield name, partial(method, empty, **others)
                    else:
                        yield name, partial(method, **{parameter.name: empty}, **others)


async def collect(result: Any) -> Any:
    if isinstance(result, AsyncIterator):
        return [item async for item in result]
    if isinstance(result, Iterator):
        return list(result)
    return await result if inspect.isawaitable(result) else result


async def test_empty_list_selects_nothing(cluster: ThreadedCluster) -> None:
    cluster.submit(2)
    cluster.finish_task("t1", pb.TASK_STATE_FAILED)
    async with make_client(cluster) as async_client:
        with Client(cluster.endpoints) as client:
            client.blobs.put(b"data")
            labels = client.admin.set_labels("n1", {"zone": "a"})
            tasks = list(client.tasks())
            calls = [*empty_calls(client), *empty_calls(async_client)]
            assert {name for name, _ in calls} >= {"purge", "list", "tasks", "wait", "gather", "set_labels"}

            no_effect: tuple[object, ...] = ([], {}, 0, Purged(0, (), ()), labels)
            assert not {name for name, call in calls if await collect(call()) not in no_effect}

            # Omitted ids and empty states are not filters.
            assert list(client.tasks(states=[])) == tasks
            assert len(client.blobs.list()) == 1
            assert client.purge(older_than=0, states=[]).count == 1
