"""The chat page: one HTML file that uses the same API as any other client.

The folder ``page_files`` holds its HTML, style and script. The page's content security policy allows only
that script, and only requests to this server. The page has the server render the model's answers from
Markdown, through ``/markdown``.
"""

import base64
import hashlib
from html import escape
from importlib import resources
from string import Template

from fastapi import APIRouter
from fastapi.responses import HTMLResponse, Response
from markdown_it import MarkdownIt
from pydantic import Field

from tokenmill.serving.guard import GuardedRoute
from tokenmill.serving.protocol import RequestBody
from tokenmill.serving.service import Service

MAX_CHARACTERS = 100_000
"""The maximum length of an answer that is rendered as Markdown. Longer answers are shown as plain text."""
_MAX_CELLS = 30_000
"""The limit on table cells. Short rows are padded, so a small text could make millions of cells."""
_MAX_NESTING = 20
"""The maximum nesting depth of Markdown. The parsing time for a run of brackets grows with it."""


def _assemble() -> str:
    """Return the page's HTML with its style and script inlined, and the script's hash for its policy."""
    folder = resources.files("tokenmill.serving") / "page_files"
    html = (folder / "page.html").read_text("utf-8")
    style = (folder / "page.css").read_text("utf-8")
    script = (folder / "page.js").read_text("utf-8")
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    return Template(html).substitute(style=style, script=script, script_sha256=digest)


PAGE = _assemble()


class _Markdown(MarkdownIt):
    """Markdown whose links lead only to web pages and mail addresses."""

    def validateLink(self, url: str) -> bool:  # noqa: N802 - the library's name
        return url.lower().startswith(("https://", "http://", "mailto:"))


def render_markdown(text: str) -> str:
    """Render a model's answer as HTML, using CommonMark with tables and strikethrough.

    HTML in the answer is escaped. An image becomes a link, so that an answer cannot make the browser load
    anything.

    >>> render_markdown("**a** <b> [c](javascript:d)").strip()
    '<p><strong>a</strong> &lt;b&gt; [c](javascript:d)</p>'
    """
    # Reference links are disabled too. They would hide their definition, and repeat a URL of any length at
    # every use.
    parser = _Markdown("js-default", {"breaks": True, "maxNesting": _MAX_NESTING})
    parser.disable(["image", "reference"])
    lines = text.splitlines()
    max_columns = max((line.count("|") for line in lines), default=0)
    if len(lines) * max_columns > _MAX_CELLS:
        parser.disable("table")
    tokens = parser.parse(text)
    if any(token.level >= _MAX_NESTING - 1 for token in tokens):  # the parser drops deeper blocks
        return f"<pre><code>{escape(text)}</code></pre>"
    return str(parser.renderer.render(tokens, parser.options, {}))


class MarkdownRequest(RequestBody):
    """Body of ``/markdown``."""

    text: str = Field(max_length=MAX_CHARACTERS)


def routes(service: Service) -> APIRouter:
    """Return the routes ``/`` and ``/markdown`` of the chat page."""
    router = APIRouter(route_class=GuardedRoute)

    @router.get("/", response_class=HTMLResponse)
    async def page() -> Response:
        """Return the chat page."""
        return HTMLResponse(PAGE)

    @router.post("/markdown")
    async def markdown(body: MarkdownRequest) -> dict[str, str]:
        """Render a model's answer from Markdown to HTML, for the chat page."""
        return {"html": await service.offload(render_markdown, body.text)}

    return router
