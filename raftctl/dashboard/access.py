"""Dashboard access control: host, origin and token checks.

Any website the user visits can send requests to a local port. ``Host`` must therefore match this server, to prevent DNS
rebinding, and so must ``Origin``. Everything but static files also requires the token, in a header that cross-site
requests cannot set. The browser receives the token in the URL fragment, which is never sent and so stays out of logs.

``--url`` allows one additional host and origin. Headers such as ``X-Forwarded-Host`` are forgeable and ignored.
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
    "x-accel-buffering": "no",  # stop nginx from buffering the feed
    "x-content-type-options": "nosniff",
}
"""Headers that restrict scripts and connections to this server.

``no-cache`` keeps browsers from mixing old and new scripts after an upgrade.
"""


class AccessMiddleware:
    """ASGI middleware that rejects unauthorized requests with 403 and adds security headers.

    Args:
        token: the secret required for everything except ``/`` and ``/page``.
        url: the normalized external URL, if any. A proxy may keep or strip its path prefix.

    Attributes:
        first_request: set once a request has been accepted.
    """

    def __init__(self, app: ASGIApp, port: int, token: str, url: str = "") -> None:
        self._app = app
        self._origins = {host: {f"http://{host}"} for host in (f"127.0.0.1:{port}", f"localhost:{port}")}
        """Allowed origins by host."""
        public_url = urlsplit(url)
        self._prefix = unquote(public_url.path).rstrip("/")
        if url:
            self._origins.setdefault(public_url.netloc, set())
            for origins in self._origins.values():  # a proxy may rewrite Host to the local address
                origins.add(f"{public_url.scheme}://{public_url.netloc}")
        self._token = token
        self.first_request = asyncio.Event()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(SECURITY_HEADERS)
            await send(message)

        if f"{scope['path']}/".startswith(f"{self._prefix}/"):
            scope = {**scope, "path": scope["path"].removeprefix(self._prefix) or "/"}
        error = self._validate(scope["path"], Headers(scope=scope))
        if error is None:
            self.first_request.set()
        app = self._app if error is None else PlainTextResponse(error, 403)
        await app(scope, receive, send_with_headers)

    def _validate(self, path: str, headers: Headers) -> str | None:
        """Return the reason for rejecting a request, or None if it is allowed."""
        host, origin = headers.get("host", ""), headers.get("origin")
        if host not in self._origins:
            return "Unknown host. Open the URL printed by `raftctl dashboard`, or set it with --url."
        if origin is not None and origin not in self._origins[host]:
            return "Cross-origin requests are not allowed."
        is_public = path == "/" or path.startswith("/page/")
        token = headers.get(TOKEN_HEADER, "")
        if not is_public and not secrets.compare_digest(token.encode(), self._token.encode()):
            return "Missing or invalid token. Open the URL printed by `raftctl dashboard`."
        return None
