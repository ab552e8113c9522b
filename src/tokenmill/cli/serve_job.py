"""A server as a job of a cluster: submit it, wait until it answers, and say how to reach it."""

import getpass
import json
import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import typer

from tokenmill import recipes, storage
from tokenmill.cli.command import Output, SetOption
from tokenmill.cli.placement import Placement, make_executor, remember
from tokenmill.cli.running import with_secrets
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.driver import run_recipe
from tokenmill.executors.run_state import JobStatus, read_run, recipe_status
from tokenmill.serving.job import ADDRESS_NAME, answers

_POLL_SECONDS = 2.0


@dataclass(frozen=True, kw_only=True)
class JobOptions:
    """Options of a server that is a job."""

    executor: Annotated[
        str, typer.Option("--executor", metavar="NAME", help="slurm: as a job; by default here.")
    ] = ""
    site: Annotated[str, typer.Option("--site", help="Site of the slurm executor.")] = ""
    run_dir: Annotated[str, typer.Option("--run-dir", help="Folder of the job.")] = "runs/serve"
    overrides: SetOption = None

    def check(self) -> bool:
        """Whether the server is to be a job.

        Raises:
            ConfigError: the executor has no servers, or an option has no meaning without one.
        """
        if self.executor not in ("", "slurm"):
            raise ConfigError(
                "no executor for servers", where="--executor", expected="slurm", got=self.executor
            )
        if not self.executor and (self.site or self.overrides):
            raise ConfigError("an option of jobs", where="--site, --set", fix="--executor slurm --site NAME")
        return bool(self.executor)


def words_of(options: Any) -> list[str]:
    """Options of a group that differ from their defaults, as they are typed."""
    words = []
    for field in fields(options):
        value, name = getattr(options, field.name), "--" + field.name.replace("_", "-")
        if value != field.default:
            words += [name] if value is True else [name, str(value)]
    return words


def submit(words: Sequence[str], options: JobOptions, output: Output) -> None:
    """Let SLURM start a server, and wait until it answers.

    Args:
        words: what is served, as ``ServeConfig.words``.
        options: where it runs.
        output: how to speak.

    Raises:
        ConfigError: the site, or an override, is wrong, or another server runs from the folder.
        SubmissionError: SLURM refuses.
        JobError: the server ended before it answered.
    """
    run_dir = storage.absolute(options.run_dir)
    config: dict[str, Any] = {"words": list(words), "folder": os.getcwd()}
    if "--api-key-file" not in words:
        config["words"] += ["--api-key-file", f"{run_dir}/api_key"]
    key_file = os.path.abspath(config["words"][config["words"].index("--api-key-file") + 1])
    values = [f"jobs.serve.config={json.dumps(config)}", *(options.overrides or ())]
    placement = Placement(executor=options.executor, site=options.site)
    executor = make_executor(placement, run_dir)
    recipe = with_secrets(recipes.load_recipe("serve", values), executor)
    _check_other(run_dir, options.run_dir, recipe.jobs[0].config)
    run_recipe(recipe, run_dir, executor, detach=True, on_change=lambda _: None)
    remember(run_dir, placement)
    url = _wait(run_dir, options.run_dir)
    address = urlsplit(url)
    tunnel = (
        f"ssh -L {address.port}:{address.hostname}:{address.port} {getpass.getuser()}@{socket.gethostname()}"
    )
    found = {"url": url, "api_key_file": key_file, "ssh": tunnel, "run": run_dir}
    output.show(found, lambda: _print(found, options.run_dir), quiet=url)


def _check_other(run_dir: str, shown: str, config: Mapping[str, Any]) -> None:
    """Refuse a folder whose server is another one and has not ended: nothing would show that one any more.

    Raises:
        ConfigError: there is one.
    """
    if not storage.exists(storage.join(run_dir, "run.json")):
        return
    [old], [status] = read_run(run_dir)["recipe"]["jobs"], recipe_status(run_dir)
    if status.state in ("running", "planned") and _plain(old["config"]) != _plain(config):
        raise ConfigError(
            "another server runs from this folder",
            where="--run-dir",
            got=f"{shown}: {' '.join(old['config']['words'])}",
            fix=f"another --run-dir, or first tokenmill cancel {shown}",
        )


def _plain(config: Mapping[str, Any]) -> str:
    return json.dumps(dict(config), sort_keys=True)


def _wait(run_dir: str, shown: str) -> str:
    """Address of the server, once it answers."""
    said = ""
    while True:
        [status] = recipe_status(run_dir)
        if status.state in ("failed", "cancelled"):
            raise JobError(
                "the server does not run",
                where=run_dir,
                got=status.message or status.state,
                fix=f"tokenmill logs {shown} --failed; then tokenmill resume {shown} --detach",
            )
        if (url := _address(status)) and answers(url):
            return url
        if status.state != said:
            print(f"{status.state}; Ctrl-C ends the wait, not the job", file=sys.stderr)
            said = status.state
        time.sleep(_POLL_SECONDS)


def _address(status: JobStatus) -> str:
    path = Path(storage.local_path(storage.join(status.folder, ADDRESS_NAME)))
    return str(json.loads(path.read_text())["url"]) if path.exists() else ""


def _print(found: dict[str, str], shown: str) -> None:
    print(f"address   {found['url']}/v1")
    print(f"key file  {found['api_key_file']}")
    print(f"from your machine: {found['ssh']}")
    print(f"tokenmill status {shown} shows it; tokenmill cancel {shown} ends it")
