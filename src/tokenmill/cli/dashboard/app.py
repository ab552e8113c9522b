"""The routes of the UI's web application, which ``dashboard.server`` serves.

It serves the static files of the page, and JSON below ``api/``. These routes exist only for the UI's own
page, and may change with any release.
"""

import gzip
import hashlib
import importlib.util
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import orjson
from fastapi import FastAPI, Request
from fastapi.middleware.gzip import GZipMiddleware
from fastapi.responses import PlainTextResponse, Response

from tokenmill.cli.dashboard.access import Admission
from tokenmill.cli.dashboard.catalog import RunCatalog
from tokenmill.cli.dashboard.charts import ChartSource
from tokenmill.cli.dashboard.logs import read_log
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.trainings import choose_trainings
from tokenmill.cli.dashboard.views.frame import render_view
from tokenmill.cli.dashboard.views.samples import render_samples
from tokenmill.config.values import missing_package
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.run_folder.reporting.stylesheet import STYLE
from tokenmill.storage.confinement import OutsideError

_MEDIA_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript"}
_STATUS_CODES = ((OutsideError, 403), (InputError, 404), (ConfigError, 400), (TokenmillError, 503))
"""The HTTP status for each kind of error. The first matching entry applies."""
_log = logging.getLogger("tokenmill.cli.dashboard")


def make_app(folders: Sequence[str], token: str, allowed_modules: Sequence[str] = ()) -> FastAPI:
    """Return the application for the runs below ``folders``. Serve it within ``confined_to(folders)``.

    Raises:
        MissingExtraError: Plotly is not installed.
    """
    catalog = RunCatalog(folders)
    source = ChartSource()
    files = _read_page_files()
    # Compress the files once. Otherwise the middleware would compress Plotly's megabytes for every browser,
    # while the other requests wait.
    compressed = {name: gzip.compress(data, compresslevel=1, mtime=0) for name, data in files.items()}
    api_handlers: dict[str, Callable[[Query], Any]] = {
        "view": lambda query: render_view(catalog, query),
        "charts": lambda query: source.charts(choose_trainings(catalog.runs(query), query).trainings, query),
        "log": lambda query: read_log(catalog.runs(query)[0], query),
        "samples": lambda query: {"html": render_samples(catalog, query, allowed_modules)},
    }
    app = FastAPI(openapi_url=None)
    app.add_middleware(GZipMiddleware, compresslevel=1)  # most users come through a tunnel
    app.middleware("http")(Admission(token))

    @app.get("/{path:path}")
    def answer(path: str, request: Request) -> Response:
        name = path or "index.html"
        if name in files:
            takes_gzip = "gzip" in request.headers.get("accept-encoding", "")
            data = compressed[name] if takes_gzip else files[name]
            response = _respond_with_etag(request, data, _MEDIA_TYPES[Path(name).suffix])
            if takes_gzip:
                response.headers["Content-Encoding"] = "gzip"
            response.headers["Cache-Control"] = "private, no-cache"
            return response
        compute = api_handlers.get(name.removeprefix("api/")) if name.startswith("api/") else None
        if compute:
            return _answer_json(request, compute)
        return PlainTextResponse("There is no such page.", 404)

    return app


def _read_page_files() -> dict[str, bytes]:
    """Return all files that are served, by name."""
    plotly = importlib.util.find_spec("plotly")
    if plotly is None or plotly.origin is None:
        raise missing_package("plotly", "tokenmill ui")
    paths = [*Path(__file__).with_name("page_files").iterdir()]
    paths.append(Path(plotly.origin).parent / "package_data/plotly.min.js")
    files = {path.name: path.read_bytes() for path in paths if path.suffix in _MEDIA_TYPES}
    return files | {"report.css": STYLE.encode()}


def _answer_json(request: Request, compute: Callable[[Query], Any]) -> Response:
    """Answer an API request with the JSON of ``compute``, or with a plain-text error."""
    query = Query(pair for pair in request.query_params.multi_items() if pair[0] != "token")
    try:
        data = orjson.dumps(compute(query), option=orjson.OPT_SERIALIZE_NUMPY)
    except TokenmillError as error:
        code = next(code for kind, code in _STATUS_CODES if isinstance(error, kind))
        return PlainTextResponse(str(error).encode(errors="replace"), code)
    except Exception as error:
        _log.debug("a request has failed", exc_info=True)
        fix = "`tokenmill verify RUN` checks the run's files, and `tokenmill ui --debug` shows the traceback"
        return PlainTextResponse(f"this view cannot be rendered\n  got: {error!a}\n  fix: {fix}", 500)
    return _respond_with_etag(request, data, "application/json")


def _respond_with_etag(request: Request, data: bytes, media_type: str) -> Response:
    """Return the data with an ETag, or status 304 if the browser already has it."""
    headers = {"ETag": f'"{hashlib.sha256(data).hexdigest()[:32]}"'}
    if request.headers.get("if-none-match") == headers["ETag"]:
        return Response(status_code=304, headers=headers)
    return Response(data, media_type=media_type, headers=headers)
