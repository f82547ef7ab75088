"""Who may use the server of the pages: only pages that it has sent itself, and that know its token.

Every web site that the user visits can send requests to a port of this machine. So each request must name this server
in ``Host``; otherwise another site could give its own name the address 127.0.0.1, and read the answers. ``Origin`` must
be this server, too. Everything except the files of the page needs the token, in a header that other sites cannot set.

The token stands after the ``#`` of the address that ``raftctl dashboard`` prints. Browsers do not send this part, so
it does not appear in any log.

With ``--url``, the host and the origin of that one address count as this server, too. Headers such as
``X-Forwarded-Host`` never count, because every sender can write them.
"""

from __future__ import annotations

import asyncio
import secrets
from urllib.parse import unquote, urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

TOKEN_HEADER = "x-raftctl-token"

SECURITY_HEADERS = {
    "cache-control": "no-cache",
    "content-security-policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src blob: data:; base-uri 'self'; form-action 'none'; frame-ancestors 'none'",
    "cross-origin-resource-policy": "same-origin",
    "referrer-policy": "no-referrer",
    "x-accel-buffering": "no",  # otherwise nginx holds back the messages
    "x-content-type-options": "nosniff",
}
"""The page runs only the scripts of this server, and talks only to it. A response can have its own policy instead.

Browsers ask for each file again (``no-cache``). Otherwise they would mix scripts of two versions after an upgrade.
"""


class AccessMiddleware:
    """Answers with 403 to all requests that do not come from a page of this server.

    Args:
        app: handles the other requests.
        port: the port of the server.
        token: the secret that pages must send, except for the files below ``/page``.
        url: another address of this server, as browsers write it, or empty. A proxy may keep its path or remove it.

    Attributes:
        first_request: set when a browser has asked for the page.
    """

    def __init__(self, app: ASGIApp, port: int, token: str, url: str = "") -> None:
        self._app = app
        self._origins = {host: {f"http://{host}"} for host in (f"127.0.0.1:{port}", f"localhost:{port}")}
        """The origins that are accepted with each host."""
        public_url = urlsplit(url)
        self._prefix = unquote(public_url.path).rstrip("/")
        if url:
            self._origins.setdefault(public_url.netloc, set())
            for origins in self._origins.values():  # a proxy may replace the host with our own
                origins.add(f"{public_url.scheme}://{public_url.netloc}")
        self._token = token
        self.first_request = asyncio.Event()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request, as the protocol ASGI requires."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in SECURITY_HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        if f"{scope['path']}/".startswith(f"{self._prefix}/"):
            scope = {**scope, "path": scope["path"].removeprefix(self._prefix) or "/"}
        error = self._validate(scope["path"], Headers(scope=scope))
        if error is None:
            self.first_request.set()
        app = self._app if error is None else PlainTextResponse(error, 403)
        await app(scope, receive, send_with_headers)

    def _validate(self, path: str, headers: Headers) -> str | None:
        """Return why a request is refused; None if it is allowed."""
        host, origin = headers.get("host", ""), headers.get("origin")
        if host not in self._origins:
            return "This server answers only to the address that `raftctl dashboard` prints. To choose it, use --url."
        if origin is not None and origin not in self._origins[host]:
            return "Other web sites cannot use this server."
        is_public = path == "/" or path.startswith("/page/")
        if not is_public and not secrets.compare_digest(
            headers.get(TOKEN_HEADER, "").encode(), self._token.encode()
        ):
            return "The token is missing or wrong. Open the address that `raftctl dashboard` has printed."
        return None
