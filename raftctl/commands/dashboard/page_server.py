"""Serves a web page to the browsers of this machine, for `raftctl dashboard` and `raftctl replay`."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
import webbrowser
from collections.abc import Callable
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path
from tempfile import NamedTemporaryFile, gettempdir
from typing import TYPE_CHECKING, Annotated

import typer

from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.errors import CliError, attach_filename

if TYPE_CHECKING:
    from raftctl.dashboard.access import AccessMiddleware

DEFAULT_PORT = 8420
PACKAGES = ("starlette", "uvicorn")

PortOption = Annotated[
    int | None,
    typer.Option(
        min=0,
        max=65535,
        help=f"The port on this machine. [default: {DEFAULT_PORT}, or a free one if it is in use]",
    ),
]
OpenOption = Annotated[bool, typer.Option("--open", help="Open the page in the browser.")]


def require_web_extra() -> None:
    """Raise CliError if the packages for the server are not installed."""
    if any(find_spec(package) is None for package in PACKAGES):
        raise CliError(
            "the web page needs packages that are not installed",
            "pip install '.[web]' in the source directory of raft-scheduler",
        )


async def serve_app(
    options: GlobalOptions,
    port: int | None,
    make_app: Callable[[int, str], AccessMiddleware],
    *,
    token_prefix: str,
    open_browser: bool,
    url: str = "",
) -> None:
    """Print the address of a page, and serve it until the program is interrupted.

    Args:
        make_app: returns the application for a port and a token.
        token_prefix: what stands in the address between the port and the token.
        open_browser: also open the page in the browser of this user.
        url: the address under which browsers reach the port, without a slash at its end; empty if they do so directly.
    """
    from raftctl.dashboard.server import serve

    # A tunnel or a proxy leads to one port. If another program has that port, it would get the token.
    with _listen(DEFAULT_PORT if url and port is None else port) as listener:
        actual_port, token = listener.getsockname()[1], secrets.token_urlsafe(16)
        local_url = f"http://127.0.0.1:{actual_port}"
        address = f"{url or local_url}{token_prefix}{token}"
        output.emit(options, {"address": address}, [address], lambda: address)
        suffix = f". It must lead to {local_url}" if url else " on this machine"
        output.notify(options, f"Open this address in a browser{suffix}. Ctrl-C ends the page.")
        app = make_app(actual_port, token)
        async with (
            background_task(_open_browser(address, app.first_request)) if open_browser else nullcontext()
        ):
            await serve(app, listener)


def _listen(port: int | None) -> socket.socket:
    """Return a socket for this port of 127.0.0.1. None is the default port, or a free one if it is in use."""
    try:
        return socket.create_server(("127.0.0.1", DEFAULT_PORT if port is None else port))
    except OSError as error:
        if port is None:
            return socket.create_server(("127.0.0.1", 0))
        raise CliError(
            f"cannot use port {port}: {os.strerror(error.errno or 0)}", "--port 0, which uses a free one"
        ) from None


async def _open_browser(address: str, first_request: asyncio.Event) -> None:
    """Open an address in the browser of this user.

    `ps` shows the arguments of a browser to all users, and the address contains the token. So the argument is a file
    that only this user can read. It sends the browser to the address, and is removed when the browser has gone there.
    """
    # Browsers that are installed as snaps cannot read hidden directories, and have a /tmp of their own.
    home = Path.home()
    directory = home if os.access(home, os.W_OK) else None
    with (
        attach_filename(Path(directory or gettempdir())),
        NamedTemporaryFile("w", encoding="ascii", prefix="raftctl-", suffix=".html", dir=directory) as file,
    ):
        file.write(f'<!doctype html><meta http-equiv="refresh" content="0; url={address}">')
        file.flush()
        await asyncio.to_thread(webbrowser.open, Path(file.name).as_uri())
        await first_request.wait()
