"""``tokenmill export``: the recipe ``export`` in this process, for a model under any of its names."""

import contextlib
import shlex
import signal
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Annotated, Any

import typer

from tokenmill import config, storage
from tokenmill.allowed_code import allow_imports
from tokenmill.api.options import AllowModulesOption
from tokenmill.api.used_weights import print_origin
from tokenmill.cli.command import Output, command
from tokenmill.cli.generate import ModelArgument
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.html.units import rough_duration
from tokenmill.inputs.other_runs import results_of
from tokenmill.inputs.weights_origin import find_origin, refuse_adapter
from tokenmill.listing.options import split_options
from tokenmill.models.gguf.file import parts_of
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reading import folders_of
from tokenmill.telemetry import ProgressMeter
from tokenmill.tokens.special import TOKENIZER_NAME

if TYPE_CHECKING:  # --help works without the extras, so functions import what needs one
    from tokenmill.training.checkpointing.pretrained import ExportedModel, ModelExportConfig

__all__ = ["export"]

_EXPORTED = r".+\.(safetensors|gguf|json|jinja|model)|README\.md|Modelfile"
"""Pattern of the files of an export; a user may have put others into the folder meanwhile."""
_FORMATS = ("folder", "adapter", "gguf", "ollama")
_OTHER_FORMAT_NAMES = {
    "hf": "folder",
    "huggingface": "folder",
    "safetensors": "folder",
    "peft": "adapter",
    "lora": "adapter",
}
_PUBLISHED_PROMPT = (
    "warning: The Modelfile has the training's system prompt or texts among its template options, so anyone "
    "who can read the repository can read them. To upload the model without them: --format gguf"
)
_Writer = Callable[[str, str], "ExportedModel"]
"""Exports into a folder, given that and the name for a GGUF file."""


@dataclass(frozen=True, kw_only=True)
class _Permissions:
    public: Annotated[bool, typer.Option("--public", help="Let everyone read the repository on the Hub.")] = (
        False
    )
    allow_modules: AllowModulesOption = None


_NO_PERMISSIONS = _Permissions()
_FormatOption = Annotated[
    str,
    typer.Option(
        "--format",
        help="Choose folder (Hugging Face), adapter (PEFT), gguf or ollama. The default is gguf for a "
        "name that ends in .gguf, and otherwise folder.",
    ),
]
_DtypeOption = Annotated[
    str,
    typer.Option(
        "--dtype",
        "--quantization",
        help="Store the weights as auto (no rounding), float32, bfloat16 or nf4. GGUF also has q8_0, "
        "q5_0, q4_1 and q4_0. With llama-quantize installed, it has q6_k, q5_k_m, q4_k_m and "
        "q3_k_m too.",
    ),
]


@command
def export(
    model: ModelArgument,
    folder: Annotated[
        str,
        typer.Argument(
            metavar="OUTPUT", help="A new or empty folder, a new file NAME.gguf, or hf://OWNER/NAME."
        ),
    ],
    kind: _FormatOption = "",
    dtype: _DtypeOption = "auto",
    tokenizer: Annotated[
        str,
        typer.Option(
            "--tokenizer", metavar="FILE", help="Use this tokenizer if none is stored with the model."
        ),
    ] = "",
    *,
    permissions: _Permissions = _NO_PERMISSIONS,
    output: Output,
) -> None:
    """Export a model as a Hugging Face folder, a LoRA adapter, a GGUF file or an Ollama model.

    To upload the model to the Hub, give hf://OWNER/NAME as the destination.
    """
    allow_imports(permissions.allow_modules or ())
    url, is_file = storage.absolute(folder).rstrip("/"), folder.endswith(".gguf")
    dtype = dtype.lower()  # llama.cpp and Ollama write Q4_K_M
    kind = _OTHER_FORMAT_NAMES.get(kind, kind) or ("gguf" if is_file else "folder")
    _check_target(url, kind, is_file=is_file, public=permissions.public)
    port = "adapter" if kind == "adapter" else "checkpoint"
    source = _source(model, port)
    if not output.json:  # its value names the source
        print_origin(find_origin(model, source, port), output)
    write = _choose_writer(source, model, kind, dtype, tokenizer, output, is_upload=storage.is_hub(url))
    with _interrupted_by_sigterm():
        if storage.is_hub(url):
            done, num_bytes = _upload(write, url, public=permissions.public)
        else:
            done, num_bytes = _store(write, url, is_file=is_file)
    lines = [f"{source} -> {folder}: {kind}, {done.dtype}, {num_bytes / 1e6:,.1f} MB"]
    warnings = _list_warnings(done)
    lines += [*_list_notes(done), *warnings, *_advise(done, kind, model, folder)]
    value = {"source": source, "url": url, "format": kind, "num_bytes": num_bytes, **asdict(done)}
    output.show(value, lambda: print("\n".join(lines)), quiet=url)
    if output.quiet and warnings:
        typer.echo("\n".join(warnings), err=True)


def _advise(done: "ExportedModel", kind: str, model: str, folder: str) -> list[str]:
    """Return the lines that say how to check and use an export."""
    lines = []
    if done.loses_training and storage.is_local(folder):
        models = shlex.join([f"tuned={model}", f"exported={folder}"])
        lines.append(f"to compare them on your test rows: tokenmill evaluate {models} --tasks FILE")
    if kind == "ollama" and storage.is_local(folder):
        lines.append(f"next: ollama create NAME -f {shlex.quote(storage.join(folder, 'Modelfile'))}")
    elif kind == "gguf":
        lines.append(
            "For Ollama, which does not read this file's chat template, export with --format ollama."
        )
    return lines


def _is_at_risk(done: "ExportedModel") -> bool:
    return done.loses_training and not done.keeps_all_answers


def _list_notes(done: "ExportedModel") -> list[str]:
    return list(filter(None, [done.kept_answers, "" if _is_at_risk(done) else done.note]))


def _list_warnings(done: "ExportedModel") -> list[str]:
    texts = [*done.warnings, done.note] if _is_at_risk(done) else done.warnings
    return [f"warning: {text}" for text in texts]


def _choose_writer(
    source: str, model: str, kind: str, dtype: str, tokenizer: str, output: Output, *, is_upload: bool
) -> _Writer:
    """Return the function that exports; the options are checked now, before anything is created."""
    from tokenmill.models.gguf.k_quants import K_QUANTS, find_quantizer
    from tokenmill.training.checkpointing.exportable import check_format
    from tokenmill.training.checkpointing.pretrained import ModelExportConfig

    if kind == "adapter":
        return lambda folder, _: _copy_adapter(source, model, folder, dtype, tokenizer, is_upload=is_upload)
    values = {"format": kind, "dtype": dtype, "gguf_card": is_upload, "prompt_defaults": "template"}
    options = config.build(ModelExportConfig, values, "tokenmill export")
    check_format(options, "--")
    if dtype in K_QUANTS:
        find_quantizer(dtype, "--")
    meter = None if output.quiet or output.json else ProgressMeter(_print_progress)
    return lambda folder, name: _convert(options, source, model, folder, name, tokenizer, meter)


@contextlib.contextmanager
def _interrupted_by_sigterm() -> Iterator[None]:
    """Treat SIGTERM as Ctrl-C, so that temporary and partial files are removed."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _store(write: _Writer, url: str, *, is_file: bool) -> tuple["ExportedModel", int]:
    """Export to a folder or a file; returns the result and its bytes."""
    from tokenmill.training.checkpointing.pretrained import GGUF_NAME

    parent, _, name = url.rpartition("/") if is_file else (url, "", GGUF_NAME)
    try:
        done = write(parent, name)
    except BaseException:  # or the same command would be refused
        if is_file:
            storage.remove(url)
        else:
            Remover(url, _EXPORTED, is_state=True).remove_all(storage.list_names(url))
        raise
    return done, sum(storage.list_files(storage.join(parent, each))[0].num_bytes for each in done.names)


def _upload(write: _Writer, url: str, *, public: bool) -> tuple["ExportedModel", int]:
    """Export to a repository of the Hub, in one commit; returns the result and its bytes.

    A repeated export has the same bytes, so the Hub asks only for the files that have not arrived.
    """
    from tokenmill.object_store.hub_upload import HubUpload
    from tokenmill.training.checkpointing.model_card import CARD_NAME, PLACE

    upload = HubUpload(url, contextlib.nullcontext, is_model=True)
    # The Hub puts .gitattributes into every new repository.
    if names := set(upload.create(private=not public)) - {".gitattributes"}:
        raise _overwrite_error(url, names)
    with tempfile.TemporaryDirectory(prefix="tokenmill-upload-") as temporary:
        done, num_bytes = _store(
            lambda folder, _: write(folder, f"{upload.name.partition('/')[2]}.gguf"), temporary, is_file=False
        )
        files = {name: storage.join(temporary, name) for name in done.names}
        card = storage.read_bytes(files.pop(CARD_NAME)).replace(PLACE.encode(), upload.name.encode())
        upload.upload(files, card, stale=(), report=lambda _: None)
    return done, num_bytes


def _print_progress(text: str, left_seconds: float | None, share: float | None) -> None:
    typer.echo(text if left_seconds is None else f"{text}, {rough_duration(left_seconds)} left", err=True)


def _check_target(url: str, kind: str, *, is_file: bool, public: bool) -> None:
    """Refuse an unknown format, and a place that holds anything; ``_upload`` checks a repository."""
    if kind not in _FORMATS:
        raise config.unknown("format", kind, _FORMATS, "--format")
    if is_file and kind != "gguf":
        raise ConfigError("the name of a GGUF file", where=url, expected=f"a folder for --format {kind}")
    if storage.is_hub(url):
        return
    if public:
        raise ConfigError("--public is for the Hub", where=url, expected="hf://OWNER/NAME")
    names = storage.list_names(url)
    if names or storage.list_files(url):
        raise _overwrite_error(url, names)


def _overwrite_error(url: str, names: Iterable[str]) -> IdentityError:
    return IdentityError(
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
    """Export a checkpoint; an external model is read in place, through a temporary index."""
    from tokenmill import checkpoint
    from tokenmill.inference.loading import tokenizer_of
    from tokenmill.inference.quantization.kept_answers import describe_kept_answers
    from tokenmill.models.gguf.k_quants import K_QUANTS
    from tokenmill.models.gguf.writer import PACKED
    from tokenmill.training.checkpointing.exporting import export_model
    from tokenmill.training.checkpointing.importing import import_model
    from tokenmill.training.checkpointing.model_card import read_tuning

    names = [] if source.endswith(".gguf") else storage.list_names(source)
    if checkpoint.INDEX_NAME in names:
        own = tokenizer_of(source, model, tokenizer)
        opened = checkpoint.open_folder(source)
        tuning = read_tuning(opened.state.extra)
        texts = [tuning.get("system_prompt"), *(tuning.get("chat_template_kwargs") or {}).values()]
        has_text = any(each and not isinstance(each, bool | int | float) for each in texts)
        if options.format == "ollama" and options.gguf_card and has_text:
            typer.echo(_PUBLISHED_PROMPT, err=True)  # before the upload, which can still be stopped
        done = export_model(options, opened, own, folder, gguf_name=gguf_name, meter=meter)
        if done.dtype not in PACKED + K_QUANTS:
            return done
        kept = describe_kept_answers(storage.join(folder, gguf_name), tuning)
        if kept.are_all_kept and done.loses_training:
            done = replace(done, note=f"{done.describe_rounding()} These answers have survived that.")
        return replace(done, kept_answers=kept.text, keeps_all_answers=kept.are_all_kept)
    refuse_adapter(source, model)
    urls = [storage.join(source, name) for name in names] or parts_of(source)
    pieces = [
        Piece(url=url, name=url.rpartition("/")[2], file_index=0, start=0, end=0, num_bytes=0) for url in urls
    ]
    with tempfile.TemporaryDirectory(prefix="tokenmill-export-") as temporary:
        given = tokenizer_of(source, model, tokenizer) if tokenizer else None
        implementation = split_options(model)[1].implementation or "auto"
        opened, found = import_model(pieces, temporary, given, implementation, is_temporary=True)
        if found is None:
            raise InputError(
                "a model without its tokenizer",
                where=model,
                expected=TOKENIZER_NAME,
                fix="name it: --tokenizer FILE",
            )
        return export_model(options, opened, found, folder, gguf_name=gguf_name, meter=meter)


def _copy_adapter(
    source: str, model: str, folder: str, dtype: str, tokenizer: str, *, is_upload: bool
) -> "ExportedModel":
    """Copy an adapter, with a model card and the tokenizer and chat template that it was trained with."""
    from tokenmill.alignment import adapters
    from tokenmill.alignment.adapter_card import build_card, drop_local_base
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
    where = storage.join(source, adapters.CONFIG_NAME)
    files["README.md"] = build_card(files, where, _find_tuning(source, model), is_upload=is_upload)
    if is_upload:
        files[adapters.CONFIG_NAME] = drop_local_base(files[adapters.CONFIG_NAME], where)
    for name, data in files.items():
        storage.write_atomic(storage.join(folder, name), data)
    return ExportedModel(names=tuple(files), dtype="as trained")


def _find_tuning(adapter_url: str, model: str) -> Mapping[str, Any]:
    """Return the record of an adapter's training; only the merged checkpoint of its job has the verdict."""
    from tokenmill import checkpoint
    from tokenmill.alignment.adapters import TUNING_NAME, read_adapter_tuning
    from tokenmill.inference.loading import folder_of
    from tokenmill.training.checkpointing.model_card import read_tuning

    run = model if is_run(storage.absolute(model)) else model.rpartition(":")[0]
    jobs = folders_of(storage.absolute(run)) if run and is_run(storage.absolute(run)) else {}
    for name, job in jobs.items():
        if adapter_url.startswith(f"{job.url}/") and f"{name}.checkpoint" in results_of([job]):
            merged = checkpoint.open_folder(folder_of(f"{run}:{name}.checkpoint", "checkpoint"))
            return read_tuning(merged.state.extra)
    url = storage.join(adapter_url, TUNING_NAME)
    return read_adapter_tuning(url) if storage.exists(url) else {}
