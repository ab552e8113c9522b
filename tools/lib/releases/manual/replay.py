"""One side of the check: run the commands of ``pages.json``, each in a fork of this process.

Importing takes far longer than most commands, so this process imports whatever a fork has imported.
"""

import contextlib
import gc
import glob
import importlib
import io
import json
import multiprocessing
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from tools.lib.command_cache import read_options_once
from tools.lib.releases.side import CheckError, compile_in_process

from tokenmill import cli

MAX_COMMAND_SECONDS = 600
_PROJECT = Path("project")
"""The folder in which commands run. Runs record their paths, so it is the same for every page and side."""
_PREPARED = Path("prepared")
_MODULES = Path("modules.json").absolute()


def replay() -> dict[str, dict[str, Any]]:
    """Return the exit code and the output of each command, by ``PAGE:NUMBER``."""
    sys.addaudithook(_refuse_network)
    _warm_up()
    tiny_runs, *pages = json.loads(Path("pages.json").read_text())
    _replace_folder(_PROJECT, Path("inputs"))
    results = _run_page(tiny_runs)
    for command, result in zip(tiny_runs["commands"], results.values(), strict=True):
        if result["code"]:
            raise CheckError(f"{result['stderr']}\n{command['written']}: exit code {result['code']}")
    _replace_folder(_PREPARED, _PROJECT)
    for page in pages:
        results |= _run_page(page)
        _replace_folder(_PROJECT, _PREPARED)  # so that a page gives the same results by itself
    return results


def _refuse_network(event: str, arguments: tuple[Any, ...]) -> None:
    """Refuse every host and port except the mock's, also to code that ignores the proxy."""
    if event == "socket.getaddrinfo":
        address = arguments[:2]
    elif event == "socket.connect" and isinstance(arguments[1], tuple):
        address = arguments[1][:2]
    else:
        return
    hub = urlsplit(os.environ["HF_ENDPOINT"])
    if address != (hub.hostname, hub.port):
        raise PermissionError(f"check_releases allows only the mock of the Hub, not {address}")


def _warm_up() -> None:
    vars(os)["fsync"] = lambda _: None  # these runs need not survive a crash
    compile_in_process()
    read_options_once()
    importlib.import_module("torch")
    for name in cli.COMMANDS:
        importlib.import_module(f"tokenmill.cli.{name.replace('-', '_')}")
    importlib.import_module("typer.main").get_command(cli.app)


def _replace_folder(target: Path, source: Path) -> None:
    if target.exists():
        shutil.rmtree(target)
    shutil.copytree(source, target, symlinks=True)


def _run_page(page: dict[str, Any]) -> dict[str, dict[str, Any]]:
    for name, text in page["files"].items():
        (_PROJECT / name).parent.mkdir(parents=True, exist_ok=True)
        (_PROJECT / name).write_text(text)
    results = {}
    for number, command in enumerate(page["commands"], start=1):
        key = f"{page['name']}:{number}"
        if command["writes_input"]:  # if this fails, so does the command that reads the file
            subprocess.run(["sh", "-c", command["written"]], cwd=_PROJECT, check=False)
        elif command["arguments"]:
            results[key] = _run_forked(command["arguments"])
        elif command["tuned_checkpoint"]:
            results[key] = _read_tuning(_PROJECT / command["tuned_checkpoint"] / "index.json")
    return results


def _read_tuning(index: Path) -> dict[str, Any]:
    if not index.exists():
        return {"code": 1, "stdout": "", "stderr": f"{index} is missing"}
    tuning = json.loads(index.read_text())["extra"].get("tuning")
    return {"code": 0, "stdout": json.dumps({"tuning": tuning}), "stderr": ""}


def _run_forked(arguments: str) -> dict[str, Any]:
    began = sum(os.times()[:4])
    _MODULES.write_text("[]")
    gc.freeze()  # a collection in the fork would copy every page of memory
    process = multiprocessing.get_context("fork").Process(target=_run_here, args=[arguments])
    process.start()
    process.join(MAX_COMMAND_SECONDS)
    if process.is_alive():
        process.kill()
        raise CheckError(f"tokenmill {arguments} has not ended within {MAX_COMMAND_SECONDS} s")
    for name in json.loads(_MODULES.read_text()):
        with contextlib.suppress(ImportError):  # the modules of a page are only on the fork's path
            importlib.import_module(name)
    print(f"exit {process.exitcode}, {sum(os.times()[:4]) - began:.1f} CPU s: {arguments}", flush=True)
    streams = {name: Path(name).read_text(errors="replace") for name in ("stdout", "stderr")}
    return {"code": process.exitcode, **streams}


def _run_here(arguments: str) -> None:
    """Become ``tokenmill ARGUMENTS``, as a shell with ``PYTHONPATH=.`` would start it."""
    for descriptor, name in enumerate(("stdout", "stderr"), start=1):
        with Path(name).open("w") as file:
            os.dup2(file.fileno(), descriptor)
    sys.stdin = io.TextIOWrapper(io.BytesIO(b"rows.csv"))  # a message for chat, and an item for map
    os.chdir(_PROJECT)
    sys.path.insert(0, str(Path.cwd()))
    sys.argv = ["tokenmill"]
    for word in shlex.split(arguments):
        sys.argv += sorted(glob.glob(word)) or [word]
    known = set(sys.modules)
    try:
        cli.main()
    finally:
        _MODULES.write_text(json.dumps([name for name in list(sys.modules) if name not in known]))
