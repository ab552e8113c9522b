"""The ``tokenmill serve`` command, which serves a model over HTTP.

The server runs in this process, or as a SLURM job through ``serve_job``. ``tokenmill.serving`` implements the
API.
"""

import contextlib
import os
import re
import secrets
import socket
import sys
import threading
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from tokenmill import storage
from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.api.options import Output
from tokenmill.api.used_weights import print_origin
from tokenmill.cli.command import command
from tokenmill.cli.generate import ModelArgument, NoTrainedPromptOption, TemplateOption, importing_engine
from tokenmill.cli.resources import NO_RESOURCES, ResourceOptions, with_resources
from tokenmill.cli.serve_job import JobOptions, arguments_of, submit, uses_gpus
from tokenmill.errors import ConfigError, EndpointError, GangError, InputError
from tokenmill.executors.references.adapter_names import find_base, is_adapter
from tokenmill.executors.references.model_names import path_or_hub
from tokenmill.executors.references.weights_origin import find_origin
from tokenmill.inference.api.sampling_defaults import read_sampling_defaults
from tokenmill.inference.trained_prompt import PromptChoice, read_model_defaults
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.secrets import exposure_warning
from tokenmill.tokens.chat.defaults import PromptDefaults

if TYPE_CHECKING:  # --help works without the extras, so functions import what needs one
    from fastapi import FastAPI

    from tokenmill.serving.service import Service


_HOST = "127.0.0.1"
_PORT = 8000
_GRACE_SECONDS = 60
"""Time for open requests to finish after SIGTERM."""
_FAILURE_SECONDS = 20
"""Time for a broken server to report the error to its clients and end."""


@dataclass(frozen=True, kw_only=True)
class ServerOptions:
    """Options of the server."""

    host: Annotated[
        str | None,
        typer.Option(
            "--host",
            metavar="ADDRESS",
            help=f"Listen on this address, by default {_HOST}. A SLURM job listens on all addresses.",
        ),
    ] = None
    port: Annotated[
        int | None,
        typer.Option(
            "--port",
            metavar="PORT",
            min=0,
            max=65535,
            help=f"Listen on this port. 0 picks any free port. The default is {_PORT}, or 0 in a SLURM job.",
        ),
    ] = None
    api_key_file: Annotated[
        str,
        typer.Option(
            "--api-key-file",
            metavar="FILE",
            help="Require the API key that is in this file. A missing file is created with a new key.",
        ),
    ] = ""
    api_key: Annotated[
        str | None,
        typer.Option(
            "--api-key",
            metavar="KEY",
            help="Require this API key. Other users can read a command line, so prefer --api-key-file. "
            "A SLURM job does not accept --api-key.",
        ),
    ] = field(default=None, repr=False)
    served_model_name: Annotated[
        str, typer.Option("--served-model-name", metavar="NAME", help="Give the model this name in the API.")
    ] = ""
    max_requests: Annotated[
        int,
        typer.Option(
            "--max-requests",
            metavar="N",
            min=1,
            help="Accept this many requests at once, and refuse further ones.",
        ),
    ] = 128
    allowed_hosts: Annotated[
        str,
        typer.Option(
            "--allowed-hosts",
            metavar="NAMES",
            help="Accept requests for these host names as well as localhost when there is no API key.",
        ),
    ] = ""
    allowed_origins: Annotated[
        str,
        typer.Option(
            "--allowed-origins",
            metavar="URLS",
            help="Let these web pages call the API (CORS). * allows all pages.",
        ),
    ] = ""
    chat_template_kwargs: TemplateOption = ""
    system: Annotated[
        str | None,
        typer.Option(
            "--system",
            metavar="TEXT",
            help='Add this system prompt to chats that have none, or "" to add none. The default is the '
            "prompt that the model was trained with.",
        ),
    ] = None
    trained_prompt: Annotated[
        bool,
        typer.Option(
            "--trained-prompt",
            help="Add the prompt that the model was trained with, even to requests that opt out of it. The "
            "benchmark requests of `tokenmill evaluate --endpoint` opt out.",
        ),
    ] = False
    no_trained_prompt: NoTrainedPromptOption = False
    no_generation_config: Annotated[
        bool, typer.Option("--no-generation-config", help="Ignore the model's own sampling defaults.")
    ] = False
    port_file: Annotated[
        str,
        typer.Option(
            "--port-file",
            metavar="FILE",
            hidden=True,
            help="Write the port to this file once the model is loaded. A SLURM job uses this.",
        ),
    ] = ""

    def choose_prompt(self) -> PromptChoice:
        """Return the chosen default system prompt and template options for chats.

        Raises ``ConfigError`` if two flags contradict each other.
        """
        if self.trained_prompt and self.no_trained_prompt:
            raise ConfigError(
                "two flags contradict each other",
                where="--trained-prompt, --no-trained-prompt",
                fix="remove one of the two flags",
            )
        return PromptChoice.from_flags(
            self.system, self.chat_template_kwargs, no_trained_prompt=self.no_trained_prompt
        )


@command
def serve(
    model: ModelArgument,
    *,
    server_options: ServerOptions,
    model_options: ModelLoadOptions,
    job_options: JobOptions,
    resources: ResourceOptions = NO_RESOURCES,
    output: Output,
) -> None:
    """Serve a model with an OpenAI-compatible API and a chat page.

    The server also has the API of Text Generation Inference. With --site, it runs as a SLURM job.
    """
    with importing_engine(output):
        from tokenmill.serving.app import check_address, make_app
        from tokenmill.serving.service import Service

    prompt = server_options.choose_prompt()
    allowed_hosts = _items(server_options.allowed_hosts)
    allowed_origins = _origins(server_options.allowed_origins)
    model_options = _apply_gpus(model_options, resources)
    job_options = _apply_limits(job_options, resources)
    is_job = job_options.check()
    _check_typed_key(server_options, is_job=is_job)
    if is_job:
        resources.check_site(
            job_options.placement, has_gpus=uses_gpus(model_options.tp, model_options.device)
        )
        _serve_as_job(model, server_options, model_options, job_options, output)
        return

    # Serve in this process.
    host = _HOST if server_options.host is None else server_options.host
    port = _PORT if server_options.port is None else server_options.port
    key_file = server_options.api_key_file
    check_address(host, server_options.api_key or key_file)
    key = _key_of(key_file) if key_file else (server_options.api_key or "").strip()
    listening = _listen(host, port)  # before the model is loaded, which takes longer
    max_requests = server_options.max_requests
    with (
        listening,
        model_options.open(model, output, max_rows=max_requests, prompt=prompt) as (loaded, batcher),
    ):
        sampling_defaults = read_sampling_defaults(
            {} if server_options.no_generation_config else loaded.generation_config
        )
        description = sampling_defaults.describe()
        if description and not output.quiet:
            print(description, file=sys.stderr)
        if "temperature" not in sampling_defaults.values and not output.quiet:
            print("the API samples at temperature 1; send temperature 0 for greedy answers", file=sys.stderr)
        # The API, not the tokenizer, applies the trained prompt and all template options, because a request
        # may opt out of them.
        optional_defaults, fixed_defaults = _split_defaults(
            loaded.tokenizer.prompt_defaults, prompt, server_options
        )
        tokenizer = loaded.tokenizer.with_prompt_defaults(replace(fixed_defaults, options={}))
        served_model = replace(
            loaded, name=server_options.served_model_name or loaded.name, tokenizer=tokenizer
        )
        service = Service(served_model, max_requests=max_requests, batcher=batcher)
        _announce(service, server_options, host, listening.getsockname()[1])
        app = make_app(
            service,
            key=key,
            template_options=fixed_defaults.options,
            trained_prompt=optional_defaults,
            allowed_hosts=allowed_hosts,
            allowed_origins=allowed_origins,
            sampling_defaults=sampling_defaults,
        )
        _run(service, app, listening, "warning" if output.quiet else "info")


def _split_defaults(
    chosen: PromptDefaults, prompt: PromptChoice, options: ServerOptions
) -> tuple[PromptDefaults, PromptDefaults]:
    """Split the chat defaults into those that a request may opt out of, and those that it may not.

    A request may opt out of the prompt that the model was trained with, unless ``--trained-prompt`` is
    passed.
    """
    if options.trained_prompt:
        return PromptDefaults(), chosen
    return prompt.select_trained(chosen), prompt.choose(PromptDefaults())


def _check_typed_key(options: ServerOptions, *, is_job: bool) -> None:
    """Check a key given with ``--api-key``, and warn that other users can read it.

    The key is refused if a job would store it, if a key file is given too, or if it is empty.
    """
    if options.api_key is None:
        return
    if is_job:
        raise ConfigError(
            "a SLURM job cannot take --api-key, because its command is stored in its run folder",
            where="--api-key",
            fix="put the key in a file and pass --api-key-file FILE, or omit both flags to get a new key",
        )
    if options.api_key_file:
        raise ConfigError(
            "two API keys were given", where="--api-key, --api-key-file", fix="remove --api-key"
        )
    if not options.api_key.strip():  # for example, from a shell variable that is not set
        raise ConfigError(
            "the API key is empty",
            where="--api-key",
            fix="pass --api-key-file api_key instead, which creates a key",
        )
    print(
        "warning: other users of this machine can read --api-key in the command line; "
        "--api-key-file FILE keeps the key private",
        file=sys.stderr,
    )


def _serve_as_job(
    model: str,
    server_options: ServerOptions,
    model_options: ModelLoadOptions,
    job_options: JobOptions,
    output: Output,
) -> None:
    _check_job_host(server_options)
    _print_run_origin(model, server_options.choose_prompt(), output)
    if not job_options.dry_run:
        _download_for_nodes(model, model_options, output)
    words = [model, *arguments_of(server_options), *arguments_of(model_options)]
    submit(words, job_options.for_ranks(model_options.tp, model_options.device), output)


def _check_job_host(options: ServerOptions) -> None:
    """Refuse a ``--host`` that a SLURM job cannot obey.

    A job must listen on all addresses, because its health check and its clients reach it at different ones.
    """
    if options.host not in (None, "", "0.0.0.0"):  # noqa: S104 - a job requires a key
        raise ConfigError(
            "a server in a SLURM job must listen on all IPv4 addresses",
            where="--host",
            expected="0.0.0.0",  # noqa: S104
            got=str(options.host),
            fix="remove --host; the API key protects the server",
        )


def _announce(service: "Service", options: ServerOptions, host: str, port: int) -> None:
    """Print the server's address, and write its port to the ``--port-file`` if there is one."""
    shown = f"[{host}]" if ":" in host else host
    address = f"http://{shown}:{port}"
    print(f"{service.model.name} at {address}; OpenAI's API at {address}/v1", file=sys.stderr)
    if options.port_file:
        storage.write_atomic(options.port_file, storage.dump_json(port))


def _apply_gpus(options: ModelLoadOptions, resources: ResourceOptions) -> ModelLoadOptions:
    """Return the options that shard the model over all GPUs of ``--gpus``, so that none is idle."""
    if resources.gpus and options.tp not in (1, resources.gpus):
        raise ConfigError(
            "--gpus and --tp differ, but a server uses one GPU for each tensor parallel rank",
            got=f"--gpus {resources.gpus} --tp {options.tp}",
            fix="remove one of the two flags",
        )
    return replace(options, tp=resources.gpus or options.tp, device=resources.choose_device(options.device))


def _apply_limits(options: JobOptions, resources: ResourceOptions) -> JobOptions:
    """Return the job options with ``--time`` and ``--mem`` added as overrides."""
    limits = resources.limits()
    if limits and not options.check():
        raise ConfigError(
            "--time and --mem apply only to a server that runs as a SLURM job",
            where="--time, --mem",
            fix="add --site NAME",
        )
    if resources.time:
        limits["segments"] = 1  # otherwise the job would be resubmitted, and serve beyond the time limit
    return replace(options, overrides=with_resources("jobs.serve", limits, options.overrides))


def _print_run_origin(model: str, prompt: PromptChoice, output: Output) -> None:
    """If the model is a run, print its current checkpoint and prompt before the job is submitted.

    The submitted server prints them only to its log.
    """
    from tokenmill.inference.resolving import resolve_model

    if is_run(storage.absolute(model)):
        with contextlib.suppress(InputError):  # the run may have a checkpoint by the time the server starts
            source = resolve_model(model)
            print_origin(source.origin, output)
            notes = () if output.quiet else prompt.list_notes(read_model_defaults(source))
            for note in notes:
                print(note, file=sys.stderr)


def _download_for_nodes(model: str, options: ModelLoadOptions, output: Output) -> None:
    """Download what a submitted server takes from the Hub, since its node may have no internet."""
    from tokenmill.inference.resolving import folder_of
    from tokenmill.inference.speculative.drafts import MTP, NGRAM

    draft = "" if options.draft in (NGRAM, MTP) else options.draft
    for name, output_port in ((model, "checkpoint"), (draft, "checkpoint"), (options.tokenizer, "tokenizer")):
        if name and storage.is_hub_model(path_or_hub(name)):
            url = folder_of(name, output_port)
            print_origin(find_origin(name, url), output, label="weights" if name == model else name)
    # An adapter also needs its base model, which `folder_of` downloads if it is on the Hub.
    location = storage.absolute(path_or_hub(split_options(model)[0]))
    if is_adapter(location):
        folder_of(find_base(location, model).model, "checkpoint")


def _items(text: str) -> list[str]:
    return text.replace(",", " ").split()


def _origins(text: str) -> list[str]:
    """Parse ``--allowed-origins`` into the form that browsers send, or raise ``ConfigError``."""
    origins = [item.lower().removesuffix("/") for item in _items(text)]
    for origin in origins:
        if not re.fullmatch(r"\*|[a-z][a-z0-9+.-]*://[^/*\"]+", origin):
            raise ConfigError(
                "this value is not a valid CORS origin",
                where="--allowed-origins",
                expected="SCHEME://HOST[:PORT] without a path, separated by commas, or *",
                got=origin,
                fix="--allowed-origins http://localhost:3000",
            )
    return origins


def _run(service: "Service", app: "FastAPI", listening: socket.socket, log_level: str) -> None:
    """Answer requests until a signal arrives.

    Raises ``GangError`` or ``EndpointError`` if the model fails.
    """
    import uvicorn

    # The guard identifies a client by its real address, which X-Forwarded-For would replace.
    config = uvicorn.Config(
        app, log_level=log_level, proxy_headers=False, timeout_graceful_shutdown=_GRACE_SECONDS
    )
    server = uvicorn.Server(config)

    def exit_now() -> None:
        print(f"error: {_failure(service)}", file=sys.stderr, flush=True)
        os._exit(1)

    # After a failure, exit by force in the end, because the model's thread may wait for its GPU forever.
    deadline = threading.Timer(_FAILURE_SECONDS, exit_now)
    deadline.daemon = True

    def shut_down(_: object) -> None:
        server.should_exit = True
        deadline.start()

    service.failure.add_done_callback(shut_down)
    try:
        server.run(sockets=[listening])
    finally:
        deadline.cancel()
    if service.failure.done():
        raise _failure(service) from service.failure.result()


def _failure(service: "Service") -> GangError | EndpointError:
    error = service.failure.result()
    if isinstance(error, GangError):
        return GangError(error.what, where=error.where, got=error.got, fix=error.fix)
    return EndpointError(
        "the model has failed, and cannot answer any more requests",
        got=service.problem,
        fix="start the server again; if the GPU ran out of memory, use a smaller --cache-tokens",
    )


def _listen(host: str, port: int) -> socket.socket:
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigError(
            "the server cannot listen on this address and port",
            where="--host, --port",
            got=f"{host}:{port}: {error.strerror}",
            fix="pass --port 0 to use any free port",
        ) from error


def _key_of(file: str) -> str:
    """Read the API key from a file. A missing file is created with a new key, private to its owner."""
    path = Path(file)
    if not path.exists():
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as new:
            new.write(secrets.token_urlsafe(32) + "\n")
    if warning := exposure_warning(file, "--api-key-file"):
        print(f"warning: {warning}", file=sys.stderr)
    key = path.read_text(encoding="utf-8-sig").strip()
    if not key:
        raise ConfigError(
            "the API key file is empty", where=file, fix=f"rm {file}; a new key is then created"
        )
    return key
