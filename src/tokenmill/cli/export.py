"""``tokenmill export``: the recipe ``export`` in this process, for a model under any of its names."""

import shlex
import tempfile
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from tokenmill import config, storage
from tokenmill.allowed_code import allow_imports
from tokenmill.api.options import AllowModulesOption
from tokenmill.api.used_weights import print_origin
from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.executors.inputs.options import split_options
from tokenmill.executors.inputs.weights_origin import find_origin, refuse_adapter
from tokenmill.executors.job import Piece
from tokenmill.executors.quota.removal import Remover
from tokenmill.executors.record.files import is_run
from tokenmill.executors.run_state import folders_of
from tokenmill.html.units import rough_duration
from tokenmill.models.gguf.file import parts_of
from tokenmill.telemetry import ProgressMeter
from tokenmill.tokens.special import TOKENIZER_NAME

if TYPE_CHECKING:  # --help works without the extras, so functions import what needs one
    from tokenmill.training.checkpointing.pretrained import ExportedModel, ModelExportConfig

__all__ = ["export"]

_EXPORTED = r".+\.(safetensors|gguf|json|jinja|model)|README\.md"
"""Pattern of the files of an export; a user may have put others into the folder meanwhile."""
_FORMATS = ("folder", "adapter", "gguf")


@command
def export(
    model: ModelArgument,
    folder: Annotated[str, typer.Argument(help="A new or empty folder, or a new file NAME.gguf.")],
    kind: Annotated[
        str,
        typer.Option("--format", help="folder (Hugging Face), adapter (PEFT) or gguf; by default by name."),
    ] = "",
    dtype: Annotated[
        str,
        typer.Option(
            "--dtype",
            help="auto (no rounding), float32, bfloat16, nf4; for GGUF also q8_0, q5_0, q4_1, q4_0.",
        ),
    ] = "auto",
    tokenizer: Annotated[
        str, typer.Option("--tokenizer", metavar="FILE", help="Its tokenizer, if it has none beside it.")
    ] = "",
    *,
    allow_modules: AllowModulesOption = None,
    output: Output,
) -> None:
    """Write a model as a Hugging Face folder, a LoRA adapter or a GGUF file."""
    from tokenmill.training.checkpointing.pretrained import GGUF_NAME, ModelExportConfig

    allow_imports(allow_modules or ())
    url, is_file = storage.absolute(folder).rstrip("/"), folder.endswith(".gguf")
    kind = kind or ("gguf" if is_file else "folder")
    _check_target(url, kind, is_file=is_file)
    port = "adapter" if kind == "adapter" else "checkpoint"
    source = _source(model, port)
    if not output.json:  # its value names the source
        print_origin(find_origin(model, source, port), output)
    parent, _, name = url.rpartition("/") if is_file else (url, "", GGUF_NAME)
    try:
        if kind == "adapter":
            done = _copy_adapter(source, model, url, dtype, tokenizer)
        else:
            options = config.build(ModelExportConfig, {"format": kind, "dtype": dtype}, "tokenmill export")
            meter = None if output.quiet or output.json else ProgressMeter(_print_progress)
            done = _convert(options, source, model, parent, name, tokenizer, meter)
    except BaseException:  # or the same command would be refused
        if is_file:
            storage.remove(url)
        else:
            Remover(url, _EXPORTED, is_state=True).remove_all(storage.list_names(url))
        raise
    num_bytes = sum(storage.list_files(storage.join(parent, each))[0].num_bytes for each in done.names)
    lines = [f"{source} -> {folder}: {kind}, {done.dtype}, {num_bytes / 1e6:,.1f} MB"]
    lines += [f"{'warning: ' * done.loses_training}{done.note}"] * bool(done.note)
    value = {"source": source, "url": url, "format": kind, "num_bytes": num_bytes, **asdict(done)}
    output.show(value, lambda: print("\n".join(lines)), quiet=url)
    if output.quiet and done.loses_training:
        typer.echo(lines[-1], err=True)


def _print_progress(text: str, left_seconds: float | None, share: float | None) -> None:
    typer.echo(text if left_seconds is None else f"{text}, {rough_duration(left_seconds)} left", err=True)


def _check_target(url: str, kind: str, *, is_file: bool) -> None:
    """Refuse an unknown format, and a place that holds anything."""
    if kind not in _FORMATS:
        raise config.unknown("format", kind, _FORMATS, "--format")
    if is_file and kind != "gguf":
        raise ConfigError("the name of a GGUF file", where=url, expected=f"a folder for --format {kind}")
    names = storage.list_names(url)
    if names or storage.list_files(url):
        raise IdentityError(
            "an export overwrites nothing",
            where=url,
            expected="a new name, or an empty folder",
            got=", ".join(sorted(names)[:5]) or "a file",
            fix="name another place, or remove this one",
        )


def _source(model: str, port: str) -> str:
    """Folder or file of a model. Of a run its last one, unless a later job's model would be passed over."""
    from tokenmill.inference.loading import folder_of

    url = folder_of(model, port)
    if not storage.list_files(url):
        raise InputError("no model here", where=model, got="nothing", fix="check the path")
    if not is_run(storage.absolute(model)):
        return url
    jobs = folders_of(storage.absolute(model))
    names = list(jobs)
    own = next(name for name in names if url.startswith(f"{jobs[name].url}/"))
    if jobs[own].manifest() is None:  # the newest checkpoint of a training, which the caller warns of
        return url
    for name in names[names.index(own) + 1 :]:
        manifest, named = jobs[name].manifest(), shlex.quote(f"{model}:{own}.{port}")
        if manifest is None:
            raise InputError(
                f"the job {name} of the run is not complete",
                where=model,
                fix=f"tokenmill resume {shlex.quote(model)}; or export the model of the job {own}: {named}",
            )
        if any(output["name"].startswith("adapter/") for output in manifest["outputs"]):
            raise InputError(
                f"the job {name} has written only an adapter",
                where=model,
                fix="--format adapter; or merge it first: tokenmill recipes merge-adapter",
            )
    return url


def _convert(
    options: "ModelExportConfig",
    source: str,
    model: str,
    folder: str,
    gguf_name: str,
    tokenizer: str,
    meter: ProgressMeter | None,
) -> "ExportedModel":
    """Export a checkpoint; an external model becomes one in a temporary folder."""
    from tokenmill import checkpoint
    from tokenmill.inference.loading import tokenizer_of
    from tokenmill.training.checkpointing.pretrained import export_model, import_model

    names = [] if source.endswith(".gguf") else storage.list_names(source)
    if checkpoint.INDEX_NAME in names:
        own = tokenizer_of(source, model, tokenizer)
        return export_model(
            options, checkpoint.open_folder(source), own, folder, gguf_name=gguf_name, meter=meter
        )
    refuse_adapter(source, model)
    urls = [storage.join(source, name) for name in names] or parts_of(source)
    pieces = [
        Piece(url=url, name=url.rpartition("/")[2], file_index=0, start=0, end=0, num_bytes=0) for url in urls
    ]
    with tempfile.TemporaryDirectory(prefix="tokenmill-export-") as temporary:
        given = tokenizer_of(source, model, tokenizer) if tokenizer else None
        opened, found = import_model(
            pieces, temporary, given, split_options(model)[1].implementation or "auto"
        )
        if found is None:
            raise InputError(
                "a model without its tokenizer",
                where=model,
                expected=TOKENIZER_NAME,
                fix="name it: --tokenizer FILE",
            )
        return export_model(options, opened, found, folder, gguf_name=gguf_name, meter=meter)


def _copy_adapter(source: str, model: str, folder: str, dtype: str, tokenizer: str) -> "ExportedModel":
    """Copy an adapter, with a model card and the tokenizer and chat template that it was trained with."""
    from tokenmill.alignment import adapters
    from tokenmill.alignment.adapter_card import build_card
    from tokenmill.alignment.new_tokens import TOKENS_NAME
    from tokenmill.inference.loading import tokenizer_of
    from tokenmill.training.checkpointing.pretrained import ExportedModel, files_of

    if dtype != "auto":
        raise ConfigError("an adapter keeps its dtype", where="--dtype", got=dtype, fix="leave --dtype out")
    names = (adapters.WEIGHTS_NAME, adapters.CONFIG_NAME)
    if not set(names) <= set(storage.list_names(source)):
        raise InputError(
            "no adapter here",
            where=model,
            expected="a run that trained with lora, or RUN:job.adapter",
            fix="leave --format out, for the whole model",
        )
    files = files_of(tokenizer_of(source, model, tokenizer))
    listed = [name for name in storage.list_names(source) if name in (*names, TOKENS_NAME)]
    files |= {name: storage.read_bytes(storage.join(source, name)) for name in listed}
    files["README.md"] = build_card(files, storage.join(source, adapters.CONFIG_NAME))
    for name, data in files.items():
        storage.write_atomic(storage.join(folder, name), data)
    return ExportedModel(names=tuple(files), dtype="as trained")
