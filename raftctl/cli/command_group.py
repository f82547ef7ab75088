"""`CommandGroup`: how a coroutine becomes a command of ``raftctl``.

::

    app = Commands()

    @app.command()
    async def info(asked: Invocation, client: AsyncClient, job_id: str) -> None:
        '''Show how far a job is.'''
        job = await client.job(job_id)
        output.emit(asked, views.data.dump_job(job), [job.job_id], lambda: views.tasks.render_job(job))

``options`` has the global options, and ``client`` is a client of the cluster that they choose. A command that sends no
request leaves ``client`` out. Typer turns all other parameters into arguments and options, and the docstring into the
help. A command raises `raftctl.errors.CliError` for a failure that it expects, and ``typer.Exit`` for an exit code.
An argument ``cluster_name`` has the same effect on ``options`` and ``client`` as the option ``-c``.
"""

import inspect
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any, NoReturn, TypeVar, cast

import typer
from msgspec.structs import replace

from raftctl.cli.options import GlobalOptions, resolve_options
from raftctl.cli.runner import run
from raftctl.client.async_client import AsyncClient
from raftctl.discovery import last
from raftctl.discovery.find import locate
from raftd.errors import RaftdError

Command = TypeVar("Command", bound=Callable[..., Coroutine[Any, Any, None]])


class CommandGroup:
    """The commands of one module. With `help`, they are a group, such as ``raftctl job``."""

    def __init__(self, help: str | None = None) -> None:
        self.typer = typer.Typer(add_completion=False, help=help, no_args_is_help=help is not None)

    def command(self, name: str | None = None, **options: Any) -> Callable[[Command], Command]:
        """Return a decorator that adds a command. The arguments are those of ``typer.Typer.command``."""

        def add(command: Command) -> Command:
            self.typer.command(name, **options)(_for_typer(command))
            return command

        return add

    def include(self, *others: "CommandGroup") -> None:
        """Add the commands of other modules to this group, in this order."""
        for other in others:
            self.typer.registered_commands += other.typer.registered_commands


def _for_typer(command: Command) -> Callable[..., None]:
    """Return a function that runs the coroutine. Its signature has typer's context instead of `options` and `client`."""
    parameters = dict(inspect.signature(command, eval_str=True).parameters)
    del parameters["options"]
    needs_client = parameters.pop("client", None) is not None

    async def with_client(options: GlobalOptions, **given: Any) -> None:
        async with _connected(options) as client:
            await command(options, client, **given)

    @wraps(command)
    def function(ctx: typer.Context, **given: Any) -> None:
        run(
            (with_client if needs_client else command)(
                resolve_options(ctx, given.get("cluster_name")), **given
            )
        )

    context = inspect.Parameter("ctx", inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context)
    function.__dict__["__signature__"] = inspect.Signature([context, *parameters.values()])
    return function


@asynccontextmanager
async def _connected(options: GlobalOptions) -> AsyncIterator[AsyncClient]:
    try:
        client = _connect(options)
    except RaftdError as error:
        missing = _MissingClient(error)
    else:
        async with client:
            yield client
        return
    yield cast("AsyncClient", missing)


def _connect(options: GlobalOptions) -> AsyncClient:
    endpoints = locate(options.target)
    if len(endpoints.addresses) > 1:
        # Ask the last known leader first, so that a lost first node does not delay each command.
        endpoints = replace(endpoints, last_leader=last.load_leader(), note_leader=last.save_leader)
    return AsyncClient(endpoints, timeout_s=options.configured_timeout_s())


class _MissingClient:
    """Raises the reason why there is no client, at its first use. So a command can report a wrong argument first."""

    def __init__(self, error: RaftdError) -> None:
        self._error = error

    def __getattr__(self, name: str) -> NoReturn:
        raise self._error
