"""Export a model, for the command ``tokenmill export`` and its Python function.

This does the work of the recipe ``export`` in the current process, for any model that ``resolve_model``
accepts. The result is a Hugging Face folder, a LoRA adapter, a GGUF file or an Ollama folder, which is
written to a path or uploaded to the Hub. An export never overwrites anything, and removes its partial files
if it fails.
"""

import contextlib
import shlex
import signal
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

import typer

from tokenmill import storage
from tokenmill.api.options import Output
from tokenmill.api.used_weights import print_origin
from tokenmill.config.allowed_code import allow_imports
from tokenmill.config.values import build, unknown
from tokenmill.errors import ConfigError, IdentityError, InputError
from tokenmill.models.gguf.file import parts_of
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.exports import find_export_source, record_export
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.history import parse_saved_step
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting.telemetry import ProgressMeter
from tokenmill.run_folder.reporting.units import rough_duration
from tokenmill.storage.temporary import temporary_folder
from tokenmill.tokens.special import TOKENIZER_NAME

if TYPE_CHECKING:  # --help works without the extras, so functions import what needs one
    from tokenmill.inference.resolving import ResolvedModel
    from tokenmill.tokens.tokenizer import Tokenizer
    from tokenmill.training.checkpointing.pretrained_config import ExportedModel, ModelExportConfig


_EXPORTED_NAME_PATTERN = (
    r".+\.(safetensors|gguf|json|jinja|model)|README\.md|Modelfile|(LICEN[CS]E|NOTICE|USE_POLICY).*"
)
"""Pattern of the file names that an export writes.

Only these are removed after a failure, since the user may have added other files to the folder meanwhile.
"""
_FORMATS = ("folder", "adapter", "gguf", "ollama")
OTHER_FORMAT_NAMES = {
    "hf": "folder",
    "huggingface": "folder",
    "safetensors": "folder",
    "peft": "adapter",
    "lora": "adapter",
}
"""Aliases that ``--format`` accepts, with the format that each one means."""
_PUBLISHED_PROMPT = (
    "warning: The export contains the system prompt or template-option texts from training, so anyone "
    "who can read the repository can read them. To upload the model without them: --no-trained-prompt"
)
_WITHHELD_PROMPT = (
    "warning: The training's system prompt and template options are left out of a public upload, and the "
    "model may answer worse without them. To publish them too: --trained-prompt"
)
_Writer = Callable[[str, str], "ExportedModel"]
"""A function that exports the model, given the target folder and the name for a GGUF file."""


@dataclass(frozen=True, kw_only=True)
class ExportOptions:
    """The options of ``tokenmill export``."""

    format: str = ""
    dtype: str = "auto"
    tokenizer: str = ""
    public: bool = False
    trained_prompt: bool | None = None
    allow_modules: tuple[str, ...] = ()
    is_in_memory: bool = False
    """The model's files are a temporary copy of a Python object, so no message may name them."""


@dataclass(frozen=True, kw_only=True)
class Export:
    """The result of a finished export. It can be passed wherever a path is expected."""

    path: str
    """The absolute path or the URL of the folder or the GGUF file."""
    format: str
    dtype: str
    num_bytes: int
    files: tuple[str, ...]
    warnings: tuple[str, ...]

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return self.path


@dataclass(frozen=True, kw_only=True)
class _Request:
    """The arguments of the command that decide the content of an export."""

    model: "ResolvedModel"
    kind: str
    dtype: str
    is_upload: bool
    options: ExportOptions


def export_to(folder: str, model: str, options: ExportOptions, output: Output) -> Export:
    """Export a model to a folder, a GGUF file or the Hub, and show the result.

    Raises:
        ConfigError: an option is invalid.
        InputError: the model or its tokenizer does not exist.
        IdentityError: the destination is not empty.
    """
    _refuse_ollama_address(folder)
    allow_imports(options.allow_modules)
    url = storage.absolute(folder).rstrip("/")
    is_file = folder.endswith(".gguf")
    dtype = options.dtype.lower()  # llama.cpp and Ollama write Q4_K_M
    default_kind = "gguf" if is_file else "folder"
    kind = OTHER_FORMAT_NAMES.get(options.format, options.format) or default_kind
    _check_target(url, kind, is_file=is_file, public=options.public)
    port = "adapter" if kind == "adapter" else "checkpoint"
    source = _resolve_source(model, options.tokenizer, port)
    if source.origin.caveat and not options.is_in_memory:
        raise _refuse_unclear_source(model, source)
    if not (output.json or options.is_in_memory):  # the JSON names the source
        print_origin(source.origin, output)
    request = _Request(
        model=source,
        kind=kind,
        dtype=dtype,
        is_upload=storage.is_hub(url),
        options=options,
    )
    write = _choose_writer(request, output)
    with _interrupted_by_sigterm():
        if storage.is_hub(url):
            exported, num_bytes = _upload(write, url, public=options.public)
        else:
            exported, num_bytes = _store(write, url, is_file=is_file)
            files = [url] if is_file else [storage.join(url, name) for name in exported.names]
            # The source may itself be an export, as when a folder is converted to GGUF.
            record_export(files, find_export_source(source.files.values() or [source.url]) or source.url)
    origin = "the model in memory" if options.is_in_memory else source.url
    lines = [f"{origin} -> {folder}: {kind}, {exported.dtype}, {num_bytes / 1e6:,.1f} MB"]
    warnings = _list_warnings(exported)
    lines += [
        *_list_notes(exported),
        *warnings,
        *_advise(exported, kind, "" if options.is_in_memory else model, folder),
    ]
    value = {"source": source.url, "url": url, "format": kind, "num_bytes": num_bytes, **asdict(exported)}
    output.show(value, lambda: print("\n".join(lines)), quiet=url)
    if output.quiet:  # a script may publish the files next, so the note on the prompt is shown too
        for line in filter(None, [exported.prompt_note, *warnings]):
            typer.echo(line, err=True)
    return Export(
        path=url,
        format=kind,
        dtype=exported.dtype,
        num_bytes=num_bytes,
        files=tuple(exported.names),
        warnings=tuple(line.removeprefix("warning: ") for line in warnings),
    )


def _advise(exported: "ExportedModel", kind: str, model: str, folder: str) -> list[str]:
    """Return the lines that say how to check and use an export."""
    lines = []
    if model and exported.loses_training and storage.is_local(folder):
        models = shlex.join([f"tuned={model}", f"exported={folder}"])
        lines.append(f"to compare them on your test rows: tokenmill evaluate {models} --tasks FILE")
    if kind == "ollama" and storage.is_local(folder):
        lines.append(f"next: ollama create my-model -f {shlex.quote(storage.join(folder, 'Modelfile'))}")
    elif kind == "gguf":
        lines.append(
            "For Ollama, which may not follow this file's chat template, export with --format ollama."
        )
    return lines


def _is_at_risk(exported: "ExportedModel") -> bool:
    """Return whether the export's rounding may have lost some of what fine-tuning taught the model."""
    return exported.loses_training and not exported.keeps_all_answers


def _list_notes(exported: "ExportedModel") -> list[str]:
    return list(
        filter(
            None,
            [exported.prompt_note, exported.kept_answers, "" if _is_at_risk(exported) else exported.note],
        )
    )


def _list_warnings(exported: "ExportedModel") -> list[str]:
    texts = [*exported.warnings, exported.note] if _is_at_risk(exported) else exported.warnings
    return [f"warning: {text}" for text in texts]


def _choose_writer(request: _Request, output: Output) -> _Writer:
    """Return the function that writes the export, after checking the options.

    The check comes first so that invalid options create no files.
    """
    from tokenmill.models.gguf.k_quants import K_QUANTS, find_quantizer
    from tokenmill.training.checkpointing.exportable import check_format
    from tokenmill.training.checkpointing.pretrained_config import ModelExportConfig

    if request.kind == "adapter":
        return lambda folder, _: _copy_adapter(request, folder)
    values = {"format": request.kind, "dtype": request.dtype, "gguf_card": request.is_upload}
    values |= {"exact_tokenizer": True, **_inherit_context_options(request.model)}
    options = build(ModelExportConfig, values, "tokenmill export")
    check_format(options, "--")
    if request.dtype in K_QUANTS:
        find_quantizer(request.dtype, "--")
    meter = None if output.quiet or output.json else ProgressMeter(_print_progress)
    return lambda folder, name: _convert(options, request, folder, name, meter)


def _inherit_context_options(source: "ResolvedModel") -> dict[str, Any]:
    """Return the context length and RoPE options of the run's own export job, and print a note about them.

    The result is empty unless the model was named by its run and such a job sets these options.
    """
    if source.run != source.place or not source.result:
        return {}
    for folder in reversed(folders_of(storage.absolute(source.run)).values()):
        job = folder.job
        values = {key: job.config[key] for key in ("context_len", "model_changes") if job.config.get(key)}
        exports_this_model = job.inputs.get("checkpoint") == f"{source.job}.checkpoint"
        if values and exports_this_model and job.kind.is_built_in_for("export"):
            typer.echo(
                f"The export takes {' and '.join(values)} from the job {job.name}. "
                f"To export the model as it was trained, pass {shlex.quote(source.result)}",
                err=True,
            )
            return values
    return {}


def _decide_on_prompt(
    request: _Request, tuning: Tuning, tokenizer: "Tokenizer"
) -> Literal["template", "none"]:
    """Decide whether the training prompt goes into the exported chat template.

    If an upload would publish or withhold prompt text, a warning is printed while the user can still stop it.
    """
    from tokenmill.training.checkpointing.exported_prompt import has_edited_defaults

    wants_prompt = request.options.trained_prompt
    if wants_prompt is False:
        return "none"
    values = [tuning.system_prompt, *(tuning.chat_template_kwargs or {}).values()]
    has_text = any(value and not isinstance(value, int | float) for value in values)
    if not request.is_upload or not (has_text or has_edited_defaults(tokenizer)):
        return "template"
    is_withheld = wants_prompt is None and request.options.public
    typer.echo(_WITHHELD_PROMPT if is_withheld else _PUBLISHED_PROMPT, err=True)
    return "none" if is_withheld else "template"


@contextlib.contextmanager
def _interrupted_by_sigterm() -> Iterator[None]:
    """Treat SIGTERM as Ctrl-C, so that temporary and partial files are removed."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _store(write: _Writer, url: str, *, is_file: bool) -> tuple["ExportedModel", int]:
    """Export to a folder or a file, and return the result with its size in bytes."""
    from tokenmill.training.checkpointing.pretrained_config import GGUF_NAME

    parent, _, name = url.rpartition("/") if is_file else (url, "", GGUF_NAME)
    try:
        exported = write(parent, name)
    except BaseException:  # remove the partial files, or a repetition of the command would be refused
        if is_file:
            storage.remove(url)
        else:
            Remover(url, _EXPORTED_NAME_PATTERN, is_state=True).remove_all(storage.list_names(url))
        raise
    return exported, sum(
        storage.list_files(storage.join(parent, file))[0].num_bytes for file in exported.names
    )


def _upload(write: _Writer, url: str, *, public: bool) -> tuple["ExportedModel", int]:
    """Export to a repository on the Hub in one commit, and return the result with its size in bytes.

    A repeated export has the same bytes, so the Hub asks only for the files that have not arrived.
    """
    from tokenmill.storage.hub_upload import HubUpload
    from tokenmill.training.checkpointing.model_card import CARD_NAME, PLACE

    upload = HubUpload(url, contextlib.nullcontext, is_model=True)
    # The Hub puts .gitattributes into every new repository.
    if names := set(upload.create(private=not public)) - {".gitattributes"}:
        raise _overwrite_error(url, names)
    with tempfile.TemporaryDirectory(prefix="tokenmill-upload-") as temporary:
        exported, num_bytes = _store(
            lambda folder, _: write(folder, f"{upload.name.partition('/')[2]}.gguf"), temporary, is_file=False
        )
        files = {name: storage.join(temporary, name) for name in exported.names}
        card = storage.read_bytes(files.pop(CARD_NAME)).replace(PLACE.encode(), upload.name.encode())
        upload.upload(files, card, stale=(), report=lambda _: None)
    return exported, num_bytes


def _print_progress(text: str, left_seconds: float | None, share: float | None) -> None:
    typer.echo(text if left_seconds is None else f"{text}, {rough_duration(left_seconds)} left", err=True)


def _refuse_ollama_address(folder: str) -> None:
    if folder.startswith("ollama://"):
        name = shlex.quote(folder.removeprefix("ollama://"))
        fix = f"export to a FOLDER with --format ollama; then: ollama create {name} -f FOLDER/Modelfile"
        raise ConfigError("tokenmill cannot export directly into Ollama", where=folder, fix=fix)


def _check_target(url: str, kind: str, *, is_file: bool, public: bool) -> None:
    """Refuse an unknown format, and a destination that is not empty or does not fit the options.

    Whether a repository on the Hub is empty is checked later, by ``_upload``.
    """
    if kind not in _FORMATS:
        raise unknown("format", kind, _FORMATS, "--format")
    if is_file and kind != "gguf":
        raise ConfigError(
            "the output is named like a GGUF file, but the format is not gguf",
            where=url,
            expected=f"a folder for --format {kind}",
        )
    if storage.is_hub(url):
        return
    if public:
        raise ConfigError(
            "--public applies only to an upload to the Hub", where=url, expected="hf://OWNER/NAME"
        )
    names = storage.list_names(url)
    if names or storage.list_files(url):
        raise _overwrite_error(url, names)


def _overwrite_error(url: str, names: Iterable[str]) -> IdentityError:
    return IdentityError(
        "the destination already exists, and export does not overwrite files",
        where=url,
        expected="a new name, or an empty folder",
        got=", ".join(sorted(names)[:5]) or "a file",
        fix="choose another destination, or remove this one",
    )


def _refuse_unclear_source(model: str, source: "ResolvedModel") -> InputError:
    """Return the error for a run whose weights may not be those that the user means, as after a crash."""
    step = parse_saved_step(source.url)
    exact_name = source.result if step is None else f"{model}@{step}"
    return InputError(
        source.origin.caveat,
        where=model,
        got=f"the weights of {source.origin.description}",
        fix=f"{source.origin.fix}; to export these weights, name them: {shlex.quote(exact_name)}",
    )


def _resolve_source(model: str, tokenizer: str, port: str) -> "ResolvedModel":
    """Resolve the model or adapter to export. For a run, this is the run's last model.

    Raises InputError if a later job of that run is incomplete or wrote only an adapter, since the user may
    have meant that job's result.
    """
    from tokenmill.inference.resolving import resolve_model

    source = resolve_model(model, tokenizer, port=port)
    if not storage.list_files(source.url):
        raise InputError(
            "no model was found: the path has no files", where=model, got="nothing", fix="check the path"
        )
    # Without a result, the source is either not a run or the newest checkpoint of a training job. The caller
    # refuses the latter.
    if source.run != source.place or not source.result:
        return source
    jobs = folders_of(storage.absolute(source.run))
    names = list(jobs)
    model_job = source.job
    for name in names[names.index(model_job) + 1 :]:
        manifest = jobs[name].manifest()
        model_argument = shlex.quote(source.result)
        if manifest is None:
            raise InputError(
                f"the job {name} of the run is not complete",
                where=model,
                fix=f"tokenmill resume {shlex.quote(model)}; "
                f"or export the model of the job {model_job}: {model_argument}",
            )
        if any(output["name"].startswith("adapter/") for output in manifest["outputs"]):
            raise InputError(
                f"the job {name} has written only an adapter",
                where=model,
                fix="--format adapter; or merge it first: tokenmill recipes merge-adapter",
            )
    return source


def _convert(
    options: "ModelExportConfig", request: _Request, folder: str, gguf_name: str, meter: ProgressMeter | None
) -> "ExportedModel":
    """Convert a checkpoint or an external model into the export's format.

    An adapter is first merged into its base model. An external model is read in place, through a temporary
    index.
    """
    from tokenmill.inference.quantization.kept_answers import describe_kept_answers
    from tokenmill.models.checkpoint import tensor_files
    from tokenmill.models.gguf.k_quants import K_QUANTS
    from tokenmill.models.gguf.writer import PACKED
    from tokenmill.training.checkpointing.exporting import export_model
    from tokenmill.training.checkpointing.importing import import_model

    source = request.model
    if source.is_adapter:
        from tokenmill.alignment.adapter_models import write_merged

        with temporary_folder("tokenmill-export-") as temporary:
            merged = replace(request, model=write_merged(source, str(temporary)))
            return _convert(options, merged, folder, gguf_name, meter)
    if source.state is not None:
        tokenizer = source.load_tokenizer()
        checkpoint = tensor_files.open_folder(source.url)
        options = replace(options, prompt_defaults=_decide_on_prompt(request, source.tuning, tokenizer))
        exported = export_model(options, checkpoint, tokenizer, folder, gguf_name=gguf_name, meter=meter)
        if exported.dtype not in PACKED + K_QUANTS:
            return exported
        answer_check = describe_kept_answers(storage.join(folder, gguf_name), source.tuning)
        if answer_check.are_all_kept and exported.loses_training:
            exported = replace(
                exported, note=f"{exported.describe_rounding()} The checked answers are unchanged."
            )
        return replace(exported, kept_answers=answer_check.text, keeps_all_answers=answer_check.are_all_kept)
    # An external model, such as a Hugging Face folder or a GGUF file.
    urls = list(source.files.values()) or parts_of(source.url)
    pieces = [
        Piece(url=url, name=url.rpartition("/")[2], file_index=0, start=0, end=0, num_bytes=0) for url in urls
    ]
    with temporary_folder("tokenmill-export-") as temporary, contextlib.ExitStack() as stack:
        given_tokenizer = source.load_tokenizer() if source.tokenizer_url else None
        checkpoint, imported_tokenizer = import_model(
            pieces, str(temporary), given_tokenizer, source.implementation, is_temporary=True
        )
        stack.callback(checkpoint.close)  # NFS cannot remove a file that is still mapped
        if imported_tokenizer is None:
            raise InputError(
                "no tokenizer was found for the model",
                where=source.place,
                expected=TOKENIZER_NAME,
                fix="pass --tokenizer FILE",
            )
        options = replace(
            options,
            prompt_defaults=_decide_on_prompt(
                request, Tuning.from_extra(checkpoint.state.extra), imported_tokenizer
            ),
        )
        return export_model(options, checkpoint, imported_tokenizer, folder, gguf_name=gguf_name, meter=meter)


def _copy_adapter(request: _Request, folder: str) -> "ExportedModel":
    """Copy an adapter, with a model card and the tokenizer and chat template that it was trained with."""
    from tokenmill.alignment.adapter_export import (
        add_descriptions,
        check_named_base,
        collect_adapter,
        read_base_name,
    )
    from tokenmill.operations.cleanup.objects import keep_exported_base
    from tokenmill.training.checkpointing import exported_prompt, processor
    from tokenmill.training.checkpointing.pretrained_config import ExportedModel

    if request.dtype != "auto":
        raise ConfigError(
            "the dtype of an adapter cannot be changed",
            where="--dtype",
            got=request.dtype,
            fix="omit --dtype",
        )
    files, tuning = collect_adapter(request.model.url, request.model.place)
    files, base_warnings = check_named_base(files, tuning, request.model.url)
    tokenizer = request.model.load_tokenizer()
    has_defaults = _decide_on_prompt(request, tuning, tokenizer) == "template"
    if has_defaults:
        prompt = exported_prompt.choose_prompt(tokenizer, tuning, is_tuned=True)
    else:
        exported_prompt.refuse_edited_defaults(tokenizer)
        prompt = exported_prompt.ExportedPrompt()
    files = exported_prompt.build_tokenizer_files(tokenizer, prompt.defaults, is_exact=True) | files
    if processor.is_multimodal(tokenizer):  # the adapter fits the published model with its encoders
        files |= processor.build_processor_files(tokenizer, prompt.defaults)
    files = add_descriptions(
        files, tuning, request.model.url, is_upload=request.is_upload, has_defaults=has_defaults
    )
    for name, data in files.items():
        storage.write_atomic(storage.join(folder, name), data)
    keep_exported_base(read_base_name(files, folder))
    note = exported_prompt.describe_defaults(tokenizer, prompt.defaults)
    warnings = (*base_warnings, *prompt.warnings)
    return ExportedModel(names=tuple(files), dtype="as trained", warnings=warnings, prompt_note=note)
