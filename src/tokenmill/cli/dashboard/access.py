"""Access control for the UI's web server.

Listening on the loopback interface is not enough: every user of a login node can reach it, and so can any
page in the user's browser. Each request therefore needs the token that ``tokenmill ui`` prints in its URL.
A cookie then stands for the token, so that the URLs of views can be shared without it. A browser sends its
cookies to every port of a host, where another account may listen. So on Linux a cookie is valid only for
connections of the account that has received it.
"""

import asyncio
import hmac
import re
import secrets
from collections.abc import Awaitable, Callable

from fastapi import Request
from fastapi.responses import HTMLResponse, PlainTextResponse, Response

from tokenmill.run_folder.reporting.markup import Html, tag
from tokenmill.run_folder.reporting.page import full_page
from tokenmill.serving.peers import find_peer_uid

_LOOPBACK = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(?::([0-9]{1,5}))?", re.IGNORECASE)
"""Matches a Host header that names the loopback interface.

Any port is accepted, since an SSH tunnel may use a different one on the user's side.
"""
_HEADERS = {
    # Plotly and the report's bars set styles inline, and Plotly saves a chart as a picture through a blob.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; "
    "connect-src 'self'; img-src data: blob:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
_TOKEN_FORM = Html(
    "<p>Open the address that <code>tokenmill ui</code> printed, or paste the token from the end of that "
    'address. Each start of the command has a new token.</p><form><input name="token" type="password" '
    'aria-label="token" autofocus> <button>Open</button></form>'
)


class Admission:
    """Middleware that admits only requests that have the token and are addressed to a loopback name."""

    def __init__(self, token: str) -> None:
        self._token = token

    async def __call__(self, request: Request, answer: Callable[[Request], Awaitable[Response]]) -> Response:
        """Answer or refuse a request, and add the security headers to the response."""
        response = await self._admit(request, answer)
        response.headers.update(_HEADERS)
        response.headers.setdefault("Cache-Control", "no-store")
        return response

    async def _admit(self, request: Request, answer: Callable[[Request], Awaitable[Response]]) -> Response:
        # A foreign page can point its own name at 127.0.0.1 (DNS rebinding), but cannot change this header.
        if not (host := _LOOPBACK.fullmatch(request.headers.get("host", ""))):
            return PlainTextResponse(
                "This server accepts only requests to localhost; use the ssh -L line that it printed.",
                403,
            )
        is_foreign = request.headers.get("sec-fetch-site") in ("cross-site", "same-site")
        if is_foreign and request.scope["path"] != "/":
            return PlainTextResponse("Requests from other web pages are not allowed.", 403)
        cookie_name = f"tokenmill-ui-{host[2] or 80}"  # a browser keeps one set of cookies for all ports
        uid = await asyncio.to_thread(find_peer_uid, request.scope["client"], request.scope["server"])
        cookie = hmac.new(self._token.encode(), str(uid).encode(), "sha256").hexdigest()
        has_token_in_url = _is_same(request.query_params.get("token", ""), self._token)
        if not (has_token_in_url or _is_same(request.cookies.get(cookie_name, ""), cookie)):
            return HTMLResponse(_render_token_page(was_token_given="token" in request.query_params), 401)
        response = await answer(request)
        if has_token_in_url:
            response.set_cookie(cookie_name, cookie, httponly=True, samesite="lax")
        return response


def _render_token_page(*, was_token_given: bool) -> Html:
    refusal = tag("p.failure", "This token is wrong, or is from an earlier start.", role="alert")
    content = tag(
        "section", tag("h1", "This page needs a token"), refusal if was_token_given else "", _TOKEN_FORM
    )
    return full_page("tokenmill", [content])


def _is_same(text: str, secret: str) -> bool:
    return secrets.compare_digest(text.strip().encode(errors="replace"), secret.encode())
