"""Sends HTTP requests to the dashboard application without a network."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from starlette.types import ASGIApp, Message

from raftctl.dashboard.server import Dashboard
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster

PORT = 8420
HOST = f"127.0.0.1:{PORT}"
TOKEN = "secret"
SAME_ORIGIN_HEADERS = {"host": HOST, "origin": f"http://{HOST}", "x-raftctl-token": TOKEN}
"""Headers of an authenticated same-origin request."""


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def value(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


class Browser:
    """A minimal ASGI test client."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def get(self, path: str, headers: dict[str, str] = SAME_ORIGIN_HEADERS) -> Response:
        """Send a GET request."""
        return await self._request("GET", path, headers, b"")

    async def post(
        self, path: str, value: Any = None, headers: dict[str, str] = SAME_ORIGIN_HEADERS
    ) -> Response:
        """Send a POST request. The value is encoded as JSON unless it is bytes."""
        return await self._request(
            "POST", path, headers, value if isinstance(value, bytes) else json.dumps(value).encode()
        )

    async def _request(self, method: str, path: str, headers: dict[str, str], body: bytes) -> Response:
        sent: list[Message] = []
        unread = [body]

        async def receive() -> Message:
            while not unread:
                await asyncio.Future()  # the browser stays connected
            return {"type": "http.request", "body": unread.pop()}

        async def send(message: Message) -> None:
            sent.append(message)

        path, _, query = path.partition("?")
        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "query_string": query.encode(),
            "root_path": "",
            "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
        }

        await self._app(scope, receive, send)
        response_headers = {name.decode(): value.decode() for name, value in sent[0]["headers"]}
        return Response(
            sent[0]["status"], response_headers, b"".join(event.get("body", b"") for event in sent[1:])
        )


@asynccontextmanager
async def open_browser(cluster: ThreadedCluster, url: str = "") -> AsyncIterator[tuple[Browser, list[str]]]:
    """Yield a browser and a list that records the nodes it kills."""
    killed: list[str] = []

    async def kill(name: str) -> None:
        killed.append(name)

    async with make_client(cluster) as client:
        yield Browser(Dashboard(client, "prod", {"kill": kill}).create_app(PORT, TOKEN, url)), killed
