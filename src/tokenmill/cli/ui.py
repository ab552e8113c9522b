"""The ``tokenmill ui`` command, which starts a read-only web dashboard of runs on localhost."""

import logging
import os
import secrets
import shlex
import socket
import sys
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.cli.command import command
from tokenmill.cli.parsing.path_values import find_default_runs
from tokenmill.config.values import missing_package
from tokenmill.errors import InputError
from tokenmill.storage.sharing import user_name


@command
def ui(
    folders: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[FOLDER]...", help="Runs or folders of runs, on disk or S3. The default is runs/."
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            "--port",
            metavar="PORT",
            min=0,
            max=65535,
            help="Listen on this port of localhost. The default is 8750 if that port is free.",
        ),
    ] = None,
    allow_module: Annotated[
        list[str] | None,
        typer.Option(
            "--allow-module",
            metavar="MODULE",
            help="Import this module of custom layers to compute the loss of samples. You can repeat this "
            "option.",
        ),
    ] = None,
    *,
    output: Output,
) -> None:
    """Show runs in a browser: live curves, jobs, logs, scores and comparisons. It changes nothing."""
    urls = [_check_folder(folder) for folder in folders or [find_default_runs()]]
    try:
        from tokenmill.cli.dashboard.server import serve_runs  # so that --help works without the extra
    except ModuleNotFoundError as error:
        raise missing_package(error.name or "", "tokenmill ui") from error
    if output.debug:
        logging.basicConfig()
        logging.getLogger("tokenmill.cli.dashboard").setLevel(logging.DEBUG)
    token = secrets.token_hex(24)

    def announce(bound_port: int) -> None:
        url = f"http://127.0.0.1:{bound_port}/?token={token}"
        tunnel = (
            f"ssh -N -L {bound_port}:127.0.0.1:{bound_port} {user_name(os.getuid())}@{socket.gethostname()}"
        )
        lines = _describe_server(url, tunnel, folders or [])
        output.show({"url": url, "ssh": tunnel}, lambda: print(*lines, sep="\n"), quiet=url)
        sys.stdout.flush()

    serve_runs(urls, token=token, port=port, on_ready=announce, allowed_modules=allow_module or ())


def _describe_server(url: str, tunnel: str, folders: list[str]) -> list[str]:
    """Return the lines that say how to reach the server."""
    lines = [
        "Open this address; anyone on this host who knows the token in it can see the runs:",
        f"  {url}",
        "If your browser is on another computer, first run this on that computer:",
        f"  {tunnel}",
        "Ctrl-C stops only this server, not the runs.",
    ]
    if len(folders) > 1:
        evaluation = shlex.join(["tokenmill", "evaluate", *folders, "--tasks", "piqa"])
        lines.append(f"To print the scores of the runs' models side by side instead: {evaluation}")
    return lines


def _check_folder(folder: str) -> str:
    """Return a folder's absolute path or URL, or raise ``InputError`` if it does not exist."""
    url = storage.absolute(folder)
    if not (os.path.isdir(url) if storage.is_local(url) else storage.list_names(url)):
        raise InputError(
            "the folder does not exist",
            where=url,
            expected="a run's folder, or a folder of runs",
            fix="check the path, as in: tokenmill ui runs",
        )
    return os.path.realpath(url) if storage.is_local(url) else url
