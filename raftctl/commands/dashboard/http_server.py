"""The dashboard's loopback listener and browser launch."""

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
from typing import TYPE_CHECKING

from raftctl.base.failures import attach_filename
from raftctl.cli import output
from raftctl.cli.options import GlobalOptions
from raftctl.cli.runner import background_task
from raftctl.errors import CliError
from raftd.base.extras import install_hint

if TYPE_CHECKING:
    from raftctl.dashboard.access import AccessMiddleware

DEFAULT_PORT = 8420
PACKAGES = ("starlette", "uvicorn")


def require_web_extra() -> None:
    """Raise CliError unless the optional web dependencies are installed."""
    if any(find_spec(package) is None for package in PACKAGES):
        raise CliError("the web extra is not installed", install_hint(*PACKAGES))


async def serve_app(
    options: GlobalOptions,
    port: int | None,
    make_app: Callable[[int, str], AccessMiddleware],
    *,
    open_browser: bool,
    url: str = "",
) -> None:
    """Print the application's URL and serve it until interrupted.

    Args:
        make_app: creates the application from a port and a token.
        url: the external URL behind a proxy or tunnel, if any, without a trailing slash.
    """
    from raftctl.dashboard.server import serve

    # A proxy or tunnel targets a fixed port. Falling back to another would leak the token to whoever holds that one.
    with _listen(DEFAULT_PORT if url and port is None else port) as listener:
        actual_port, token = listener.getsockname()[1], secrets.token_urlsafe(16)
        local_url = f"http://127.0.0.1:{actual_port}"
        address = f"{url or local_url}/#{token}"
        output.emit(options, {"address": address}, [address], lambda: address)
        suffix = f". It must forward to {local_url}" if url else " on this machine"
        output.notify(options, f"Open this URL in a browser{suffix}. Press Ctrl-C to stop.")
        app = make_app(actual_port, token)
        async with background_task(_browse(address, app.first_request)) if open_browser else nullcontext():
            await serve(app, listener)


def _listen(port: int | None) -> socket.socket:
    """Listen on 127.0.0.1. If `port` is None, try the default port and fall back to an ephemeral one."""
    try:
        return socket.create_server(("127.0.0.1", DEFAULT_PORT if port is None else port))
    except OSError as error:
        if port is None:
            return socket.create_server(("127.0.0.1", 0))
        raise CliError(
            f"cannot listen on port {port}: {os.strerror(error.errno or 0)}", "--port 0 for any free port"
        ) from None


async def _browse(address: str, first_request: asyncio.Event) -> None:
    """Open a URL in the user's browser without exposing its token in `ps`.

    The browser is passed a private redirect file, which is deleted after the first request.
    """
    # Snap-packaged browsers cannot read hidden directories and have a private /tmp.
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
