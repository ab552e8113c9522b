"""Run ``tokenmill serve`` as a SLURM job: submit it, wait until it answers, and print its address."""

import getpass
import json
import os
import socket
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Annotated, Any
from urllib.parse import urlsplit

import typer

from tokenmill import recipes, storage
from tokenmill.api.admission import AdmissionOptions, admit_run
from tokenmill.api.options import Output, SetOption
from tokenmill.api.placement import PlacementOptions, SbatchOptions, make_executor, save_placement
from tokenmill.api.plan_view import show_plan
from tokenmill.api.run_secrets import with_secrets
from tokenmill.backends.queues import recipe_status
from tokenmill.config.yaml_values import Override, parse_overrides
from tokenmill.errors import ConfigError, JobError
from tokenmill.executors.control.driver import run_recipe
from tokenmill.executors.run_state import JobStatus
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.reading import read_run
from tokenmill.run_folder.secrets import exposure_warning
from tokenmill.serving.job import ADDRESS_NAME, is_healthy

_POLL_SECONDS = 2.0
_RANK_BYTES = 8_000_000_000
"""Host memory per rank, for CUDA's libraries and for the model's largest tensor while it is read."""


@dataclass(frozen=True, kw_only=True)
class JobOptions(SbatchOptions):
    """Options for running the server as a job."""

    executor: Annotated[
        str,
        typer.Option(
            "--executor",
            metavar="NAME",
            help="Pass slurm to run the server as a SLURM job. By default it runs on this machine.",
        ),
    ] = ""
    site: Annotated[
        str, typer.Option("--site", metavar="NAME", help="Run as a job on the SLURM cluster of this site.")
    ] = ""
    run_dir: Annotated[
        str, typer.Option("--run-dir", metavar="DIR", help="Run folder of the server's job.")
    ] = "runs/serve"
    overrides: SetOption = None
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Show the job, and submit nothing.")] = False

    @property
    def placement(self) -> PlacementOptions:
        """The options that choose the job's executor and site."""
        return PlacementOptions(executor=self.executor, site=self.site, **self.sbatch_options)

    def check(self) -> bool:
        """Return whether the server should run as a job.

        Raises:
            ConfigError: the executor cannot run servers, or a job option is given without a job.
        """
        if self.executor not in ("", "slurm"):
            raise ConfigError(
                "this executor cannot run a server", where="--executor", expected="slurm", got=self.executor
            )
        if not self.placement.is_given and (self.overrides or self.dry_run):
            raise ConfigError(
                "--set and --dry-run apply only to a server that runs as a SLURM job",
                where="--set, --dry-run",
                fix="add --site NAME, --partition NAME or --executor slurm",
            )
        return self.placement.is_given

    def for_ranks(self, tp: int, device: str) -> "JobOptions":
        """Return the options with the resources for ``tp`` ranks in one task. ``--set`` overrides them."""
        resources = {"gpus": tp} if uses_gpus(tp, device) else {}
        if tp > 1:
            resources |= {"cpus": tp + 2, "memory_bytes": tp * _RANK_BYTES}
        resource_overrides = [
            Override.from_value(f"jobs.serve.resources.{name}", value) for name, value in resources.items()
        ]
        return replace(self, overrides=[*resource_overrides, *(self.overrides or ())])


def uses_gpus(tp: int, device: str) -> bool:
    """Return whether a server job with ``tp`` ranks on this device requests GPUs."""
    return device.startswith("cuda") or (tp > 1 and device != "cpu")


def arguments_of(options: Any) -> list[str]:
    """Return the command-line arguments for the fields of ``options`` that differ from their defaults."""
    words = []
    for field in fields(options):
        value = getattr(options, field.name)
        name = "--" + field.name.replace("_", "-")
        if field.name == "allow_modules":
            words += [word for module in value or () for word in ("--allow-module", module)]
        elif value != field.default:
            words += [name] if value is True else [name, str(value)]
    return words


def submit(words: Sequence[str], options: JobOptions, output: Output) -> None:
    """Let SLURM start a server, and wait until it answers.

    Args:
        words: arguments of ``tokenmill serve``, as in ``ServeConfig.words``.
        options: site and folder of the job.
        output: output options.

    Raises:
        ConfigError: the site, or an override, is wrong, or another server runs from the folder.
        SubmissionError: SLURM refuses.
        JobError: the server ended before it answered.
    """
    run_dir = storage.absolute(options.run_dir)

    # A job requires an API key. By default, the key file is in the run folder.
    serve_words = list(words)
    config: dict[str, Any] = {"words": serve_words, "folder": os.getcwd()}
    if "--api-key-file" not in words:
        serve_words.extend(["--api-key-file", f"{run_dir}/api_key"])
    key_file = os.path.abspath(serve_words[serve_words.index("--api-key-file") + 1])
    # Warn here too, because the server's own warning goes only to its log.
    if warning := exposure_warning(key_file, "--api-key-file"):
        print(f"warning: {warning}", file=sys.stderr)

    # Submit the one-job recipe `serve`, or only show its plan.
    overrides = [Override.from_value("jobs.serve.config", config), *parse_overrides(options.overrides)]
    placement = options.placement
    executor = make_executor(placement, run_dir, only_look=options.dry_run)
    recipe = recipes.load_recipe("serve", overrides)
    _refuse_other_server(run_dir, options.run_dir, recipe.jobs[0].config)
    if options.dry_run:
        show_plan(output, recipe, run_dir, executor, admission_options=AdmissionOptions(detach=True))
        return
    admit_run(recipe, run_dir, executor, AdmissionOptions(detach=True))
    run_recipe(with_secrets(recipe, executor), run_dir, executor, detach=True, on_change=lambda _: None)
    save_placement(run_dir, placement)

    # Wait for the server, and print how to reach it.
    url = _wait_for_server(run_dir, options.run_dir)
    address = urlsplit(url)
    tunnel = (
        f"ssh -L {address.port}:{address.hostname}:{address.port} {getpass.getuser()}@{socket.gethostname()}"
    )
    server = {"url": url, "api_key_file": key_file, "ssh": tunnel, "run": run_dir}
    output.show(server, lambda: _print_server(server, options.run_dir), quiet=url)


def _refuse_other_server(run_dir: str, run_label: str, config: Mapping[str, Any]) -> None:
    """Refuse a folder in which a different server still runs, since ``status`` would lose track of it."""
    if not is_run(run_dir):
        return
    [recorded_job] = read_run(run_dir)["recipe"]["jobs"]
    [status] = recipe_status(run_dir)
    if status.state in ("running", "planned") and _dump_sorted(recorded_job["config"]) != _dump_sorted(
        config
    ):
        raise ConfigError(
            "a different server is already running or queued in this run folder",
            where="--run-dir",
            got=f"{run_label}: {' '.join(recorded_job['config']['words'])}",
            fix=f"choose another --run-dir, or first run tokenmill cancel {run_label}",
        )


def _dump_sorted(config: Mapping[str, Any]) -> str:
    return json.dumps(dict(config), sort_keys=True)


def _wait_for_server(run_dir: str, run_label: str) -> str:
    """Wait until the server answers, and return its address. Raise ``JobError`` if its job ends first."""
    last_state = ""
    while True:
        [status] = recipe_status(run_dir)
        if status.state in ("failed", "cancelled", "stopped"):
            raise JobError(
                "the server's job ended before the server answered",
                where=run_dir,
                got=status.message or status.state,
                fix=f"tokenmill logs {run_label} --failed; then tokenmill resume {run_label} --detach",
            )
        url = _read_address(status)
        if url and is_healthy(url):
            return url
        if status.state != last_state:
            print(f"{status.state}; Ctrl-C stops waiting, but does not cancel the job", file=sys.stderr)
            last_state = status.state
        time.sleep(_POLL_SECONDS)


def _read_address(status: JobStatus) -> str:
    """Return the URL that the server has written to its job folder, or "" if there is none yet."""
    url = storage.join(status.folder, ADDRESS_NAME)
    return str(storage.read_json(url)["url"]) if storage.exists(url) else ""


def _print_server(server: dict[str, str], run_label: str) -> None:
    print(f"address   {server['url']}/v1")
    print(f"key file  {server['api_key_file']}")
    print(f"from your machine: {server['ssh']}")
    print(
        f"check the server with `tokenmill status {run_label}`; stop it with `tokenmill cancel {run_label}`"
    )
