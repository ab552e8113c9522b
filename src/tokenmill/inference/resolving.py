"""Resolve any name that a user gives for a model into a ``ResolvedModel``.

    RUN, RUN@STEP, RUN:job.port       ─┐                     files, format, tokenizer,
    checkpoint, Hugging Face folder    ├──▶ ResolvedModel:   the run and the job that made it,
    OWNER/NAME, GGUF file             ─┘                     its fine-tuning history and trained prompt

Commands and the Python API resolve a name once, so that their messages and all their ranks refer to the same
weights, even while a training job writes newer ones. A *port* is a named output of a job, such as
``checkpoint``, ``adapter`` or ``tokenizer``. Which weights a run's name means is decided in
``named_weights``, which recipes use too.

The module can be imported without torch. Weights are read only if a LoRA checkpoint has to be merged.
"""

import functools
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.references.adapter_names import TUNING_NAME, is_adapter, read_base
from tokenmill.executors.references.checkpoint_names import (
    StepName,
    name_exactly,
)
from tokenmill.executors.references.model_names import describe_commit, hub_name, open_hub_model, path_or_hub
from tokenmill.executors.references.other_runs import results_of
from tokenmill.executors.references.run_results import (
    ends_in_imported_tokenizer,
)
from tokenmill.executors.references.weights_origin import WeightsOrigin, find_origin, refuse_adapter
from tokenmill.inference.named_weights import OutputName, parse_weights_name, resolve_weights
from tokenmill.models.by_name import fetch_model
from tokenmill.models.stored import StoredModel, find_model, load_own_tokenizer
from tokenmill.models.tuning import Tuning
from tokenmill.run_folder.files.checkpoint_index import INDEX_NAME, State, read_index, state_of
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.history import SavedStep, is_superseded
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import find_writer
from tokenmill.run_folder.listing.options import InputOptions, split_options
from tokenmill.run_folder.originals import (
    TOKENIZER_FIX,
    find_inherited_tokenizer,
    find_run_with_tokenizer,
    has_tokenizer,
)
from tokenmill.run_folder.reading import folders_of, refuse_swept, select_folders
from tokenmill.storage.names import RUN_JSON
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.special import TOKENIZER_NAME, parse_companion
from tokenmill.tokens.tokenizer import Tokenizer

_CONFIG_NAME = "config.json"
_RUN = re.compile(r"(.+)/(?:jobs|latest)/[\w-]+/.+")
"""Matches a path inside a job folder of a run. The group is the run folder."""


@dataclass(frozen=True, kw_only=True)
class ResolvedModel:
    """A model name, resolved to fixed files.

    Properties read those files on first use and cache the result.
    """

    place: str
    """The name as the user typed it, without the options after ``#``. Used in messages."""
    url: str
    """The folder of the model's weights, or a GGUF file."""
    port: str = "checkpoint"
    """The kind of output that was requested: ``checkpoint`` for a full model, or for example ``adapter``."""
    run: str = ""
    """The run through which the user named the model. Empty if the user named the model's files."""
    job: str = ""
    """The job in ``run`` that wrote the model."""
    result: str = ""
    """The model's name in the form ``RUN:job.port``. Empty unless the job that wrote it is complete."""
    typed_options: str = ""
    """The options at the end of the name, from ``#`` on.

    They are part of the identity of a job that reads the model.
    """
    implementation: str = "auto"
    tokenizer_url: str = ""
    """A tokenizer that the user gave in place of the model's own."""

    @property
    def name(self) -> str:
        """The model's short name: the last part of its path, without ``.gguf``.

        >>> ResolvedModel(place="models/SmolLM2-135M.Q8_0.gguf", url="").name
        'SmolLM2-135M.Q8_0'
        """
        return hub_name(self.place).rstrip("/").rpartition("/")[2].removesuffix(".gguf")

    @functools.cached_property
    def exact_name(self) -> str:
        """An unambiguous name for these weights.

        The name stays valid after the run is trained again, or the repository on the Hub gets a new commit.
        """
        return name_exactly(describe_commit(self.url))

    @functools.cached_property
    def files(self) -> Mapping[str, str]:
        """The URL of each file in the model's folder, by file name. Empty for a GGUF file."""
        return {name: storage.join(self.url, name) for name in storage.list_names(self.url)}

    @functools.cached_property
    def is_adapter(self) -> bool:
        """Whether a PEFT adapter was given as the model. ``alignment.adapter_models`` loads those."""
        return self.port == "checkpoint" and is_adapter(self.url)

    @functools.cached_property
    def stored(self) -> StoredModel:
        """The model's storage format and files. Raises InputError unless exactly one model is there."""
        refuse_adapter(self.url, self.place)
        files = self.files
        if INDEX_NAME in files:
            return StoredModel(kind="checkpoint", url=files[INDEX_NAME], files=files, is_external=False)
        is_file = self.url.endswith(".gguf") and _CONFIG_NAME not in files
        stored = find_model({self.url: self.url} if is_file else files)
        if stored is None:
            raise InputError(
                "no model was found at this path",
                where=self.place,
                expected=f"a checkpoint, a run, a folder with {_CONFIG_NAME}, or one GGUF file",
                got=", ".join(sorted(files)[:8]) or "nothing",
                fix="check the path; a model on the Hub is named OWNER/NAME, or OWNER/NAME/FILE.gguf",
            )
        stored.check_single()
        return stored

    @functools.cached_property
    def state(self) -> State | None:
        """The checkpoint's metadata, or None for an external model."""
        return state_of(read_index(self.files[INDEX_NAME])) if INDEX_NAME in self.files else None

    @functools.cached_property
    def tuning(self) -> Tuning:
        """The model's fine-tuning history: its base model, each fine-tuning and the last one's prompt."""
        url = self.files.get(TUNING_NAME) if self.is_adapter else None
        if url:
            return Tuning.from_record(parse_companion(TUNING_NAME, storage.read_bytes(url), url), url)
        return Tuning.from_extra(self.state.extra) if self.state else Tuning()

    @functools.cached_property
    def origin(self) -> WeightsOrigin:
        """A description of the weights' source, with a warning if the user may mean other weights."""
        origin = find_origin(self.place, self.url, self.port)
        base = read_base(self.url).model if self.is_adapter else None
        if base:
            return replace(origin, description=f"{origin.description}, an adapter of {base}")
        return origin

    def refuse_several_models(self) -> None:
        """Raise ``InputError`` if a run was named that ends in several models."""
        if self.run == self.place and self.origin.is_ambiguous:
            raise InputError(self.origin.caveat, where=self.place, fix=self.origin.fix)

    def refuse_unintended_weights(self) -> None:
        """Raise ``InputError`` if a run was named, and these weights are not those of its last training job.

        That job may have broken off, or may have written only an adapter. The newest checkpoint of a job that
        is running or was stopped is accepted.
        """
        if self.run != self.place or not self.origin.caveat or self.origin.is_ambiguous:
            return
        folders = folders_of(storage.absolute(self.run))
        if not self.result:
            from tokenmill.inference.unfinished_runs import refuse_broken_training

            refuse_broken_training(self.run, folders[self.job], self.exact_name)
            return
        names = list(folders)
        for name in names[names.index(self.job) + 1 :]:
            manifest = folders[name].manifest()
            has_adapter = any(
                output["name"].startswith("adapter/") for output in (manifest or {}).get("outputs", ())
            )
            if has_adapter or (manifest is None and folders[name].job.kind.is_training):
                raise InputError(
                    f"the run's later training job {name} has no model, since {self.origin.caveat}",
                    where=self.place,
                    fix=f"{self.origin.fix}. The model of the job {self.job} is {shlex.quote(self.result)}",
                )

    def load_tokenizer(self, *, is_lazy: bool = False) -> Tokenizer:
        """Load the tokenizer that the user gave, or else the model's own tokenizer.

        Raises:
            InputError: there is no tokenizer.
        """
        if self.tokenizer_url:
            return _tokenizer_at(self.tokenizer_url)
        if self.port == "adapter" or self.stored.kind == "checkpoint":
            return _tokenizer_of_training(self.url, self.place)
        embedded = load_own_tokenizer(self.stored) if self.stored.kind == "gguf" else None
        return embedded or _tokenizer_at(self.url, is_lazy=is_lazy)


def resolve_model(
    place: str,
    tokenizer: str = "",
    *,
    port: str = "checkpoint",
    is_dry_run: bool = False,
) -> ResolvedModel:
    """Resolve the name of a model to its files.

    A model on the Hub is downloaded first, and resolves to its copy in the cache.

    Args:
        place: a checkpoint, a run folder, ``RUN@STEP``, ``RUN@best``, ``RUN:job.port``, a Hugging Face
            folder, a GGUF file, an adapter, or ``OWNER/NAME`` on the Hub. An unfinished run means its
            newest checkpoint, which is then protected from deletion. A training job that wrote only an
            adapter means that adapter on its base model.
        tokenizer: a tokenizer's file, folder or ``RUN:job.port``. If empty, the model's tokenizer is used.
        port: ``adapter`` asks for a LoRA adapter instead of a full model.
        is_dry_run: as in ``fetch_model``.

    Raises:
        InputError: a run has no model, or a name is neither a path nor on the Hub.
        ConfigError: an option after ``#`` does not apply.
    """
    model = _resolve(place, port, is_dry_run=is_dry_run)
    if port == "checkpoint" and not model.run:
        model = _with_base_weights(model)
    return replace(model, tokenizer_url=folder_of(tokenizer, "tokenizer")) if tokenizer else model


def folder_of(place: str, port: str) -> str:
    """Resolve a name to a folder or file.

    A run resolves to the output ``port`` of its last job that has one. A name on the Hub is downloaded first,
    and resolves to its copy in the cache.

    Raises:
        InputError: the run has no such result, or a name is neither a path nor on the Hub.
    """
    return _resolve(place, port).url


def _resolve(place: str, port: str, *, is_dry_run: bool = False) -> ResolvedModel:
    """Resolve a name to the folder or file of the output ``port``, and check the options after ``#``."""
    location, options = split_options(place)
    implementation = options.implementation or "auto"
    if name := parse_weights_name(location):
        model = _find_in_run(name, port, location)
    else:
        url = _fetch(location, port, implementation, is_dry_run=is_dry_run)
        model = ResolvedModel(place=location, url=url)
        if RUN_JSON in model.files:  # a run in a store where only a listing shows it
            model = _find_in_run(OutputName(run=location), port, location)
    model = _without_replaced_run(model)
    # The only option that a model name takes is #implementation, and a checkpoint or GGUF file takes none.
    is_implementation_valid = (
        port != "checkpoint" or not options.implementation or _CONFIG_NAME in model.files or model.is_adapter
    )
    has_other_options = options != InputOptions(implementation=options.implementation)
    if not is_implementation_valid or has_other_options:
        raise ConfigError(
            "an option after # does not apply to this model",
            where=place,
            expected="only #implementation, on a Hugging Face folder (a checkpoint keeps the implementation "
            "that it was imported with)",
            fix=f"pass the model as {location}",
        )
    return replace(
        model, port=port, typed_options=place.removeprefix(location), implementation=implementation
    )


def _fetch(place: str, port: str, implementation: str, *, is_dry_run: bool) -> str:
    """Return the location of a path or a Hub name, downloading from the Hub if needed."""
    found = path_or_hub(
        place, missing=f"no {'tokenizer' if port == 'tokenizer' else 'model'} was found at this path"
    )
    if storage.is_hub_model(found) and port in ("tokenizer", "adapter"):
        return open_hub_model(found).download(has_weights=port == "adapter")
    found = fetch_model(found, place, is_dry_run=is_dry_run, implementation=implementation)
    return found if "://" in found else storage.absolute(found)


def _without_replaced_run(model: ResolvedModel) -> ResolvedModel:
    """Detach a model from its run if the training job that wrote it has been superseded.

    The model is then treated as if the user had named its files. The run's current jobs, such as the
    tokenizer job, may have nothing to do with it.
    """
    if model.run and is_superseded(model.url):
        return replace(model, run="", job="", result="")
    return model


def _with_base_weights(model: ResolvedModel) -> ResolvedModel:
    """If a path names a LoRA training checkpoint, return the model merged with its base instead.

    Such a checkpoint lacks the base model's weights. Any other model is returned unchanged.
    """
    try:
        extra = model.state.extra if model.state else {}
    except FormatError:  # the code that loads the checkpoint reports the damage
        return model
    # Only a checkpoint to resume from has counters. A model that is already merged has none.
    if model.state is None or "counters" not in extra or not extra["config"].get("lora"):
        return model
    writer = find_writer(model.files[INDEX_NAME])
    if writer is None or not is_job(writer.job_url):
        raise InputError(
            "this checkpoint has only LoRA adapters, and the run that records their base model was not found",
            where=model.place,
            fix="name the checkpoint through its run, as RUN@STEP; or finish training with the base model: "
            f"tokenmill run RECIPE --model BASE --lora --resume-from-checkpoint {shlex.quote(model.place)}",
        )
    from tokenmill.inference.merged_checkpoints import require_model  # deferred: it imports torch

    saved = SavedStep(step=model.state.step, url=model.url, folder=JobFolder(writer.job_url))
    return replace(model, url=require_model(saved, model.place))


def _find_in_run(name: StepName | OutputName, port: str, place: str) -> ResolvedModel:
    """Return the output ``port`` that the name of a run means, or explain why the run has none."""
    if isinstance(name, OutputName) and port == "tokenizer" and not name.job:
        name = OutputName(run=find_run_with_tokenizer(name.run))
    weights = resolve_weights(name, (port,), place)
    if isinstance(name, OutputName):
        port = name.port or port
        if port == "checkpoint" and weights.job and weights.skipped_training:
            from tokenmill.inference.unfinished_runs import refuse_untrained

            refuse_untrained(name.run, place, weights.job, weights.skipped_training)
        if not name.job:
            refuse_swept(storage.absolute(name.run), weights.job, port)
        if not weights.url:
            _refuse_missing(name.run, port, place, name.job)
    return ResolvedModel(
        place=place, url=weights.url, run=weights.run, job=weights.job, result=weights.result
    )


def _refuse_missing(run: str, port: str, place: str, job: str) -> None:
    """Raise the most specific InputError for a run that has no output ``port``."""
    from tokenmill.inference.unfinished_runs import refuse_data_run, refuse_unfinished_training

    if port in ("checkpoint", "adapter") and not job:
        refuse_data_run(run, place)
    if port == "checkpoint":
        refuse_unfinished_training(run, place, job)
    if port == "adapter" and not job:
        raise InputError(
            "the run has no adapter: it was trained without --lora, or training has not finished",
            where=place,
            fix=f"for the whole model: tokenmill export {place} FOLDER; for an adapter, train with --lora",
        )
    results = results_of(select_folders(run, job).values()) if job else None
    if results:
        names = ", ".join(shlex.quote(f"{run}:{result}") for result in results)
        raise InputError(
            f"the run has no {port} from the job {job}", where=place, fix=f"name one of: {names}"
        )
    expected = f"the job {job} to be complete, and to write one" if job else "a complete job that writes one"
    raise InputError(
        f"the run has no {port} yet", where=place, expected=expected, fix=f"tokenmill status {run}"
    )


def tokenizer_of(url: str, place: str, tokenizer: str = "") -> Tokenizer:
    """Load the tokenizer that belongs to the training output at ``url``.

    ``place`` is the name that the user gave, for messages. ``tokenizer`` overrides the search, as in
    ``load_model``.
    """
    return (
        _tokenizer_at(folder_of(tokenizer, "tokenizer")) if tokenizer else _tokenizer_of_training(url, place)
    )


def _tokenizer_at(url: str, *, is_lazy: bool = False) -> Tokenizer:
    """Load the tokenizer in a folder. If ``url`` is a tokenizer file, its folder is used."""
    folder = url.rpartition("/")[0] if url.endswith((".json", ".model")) else url
    names = storage.list_names(folder)
    pieces = [
        Piece(url=f"{folder}/{name}", name=name, file_index=0, start=0, end=0, num_bytes=0) for name in names
    ]
    return load_tokenizer(pieces, where=url, is_lazy=is_lazy)


def _tokenizer_of_training(url: str, place: str) -> Tokenizer:
    """Find and load the tokenizer of a checkpoint or an adapter.

    The search covers the checkpoint itself, a sibling folder ``tokenizer``, the checkpoint's run, and the
    jobs that the checkpoint descends from.
    """
    names = storage.list_names(url)
    if INDEX_NAME in names and TOKENIZER_NAME in names:
        return _tokenizer_at(url)
    sibling = f"{url.rstrip('/').rpartition('/')[0]}/tokenizer"
    if TOKENIZER_NAME in storage.list_names(sibling):
        return _tokenizer_at(sibling)
    match = _RUN.fullmatch(url)
    if match and is_run(match[1]):
        run = match[1]
        has_own_tokenizer = has_tokenizer(run) and not ends_in_imported_tokenizer(run)
        inherited = None
        if not has_own_tokenizer:
            writer = find_writer(url) or find_writer(storage.join(url, INDEX_NAME))
            inherited = find_inherited_tokenizer(JobFolder(writer.job_url)) if writer else None
        if inherited:
            return _tokenizer_at(folder_of(inherited, "tokenizer"))
        if has_tokenizer(find_run_with_tokenizer(run)):
            return _tokenizer_at(_find_in_run(OutputName(run=run), "tokenizer", place).url)
    raise InputError(
        "cannot load a checkpoint without its tokenizer",
        where=place,
        expected="a folder named tokenizer next to the checkpoint, or a tokenizer in its run or in a run "
        "that its run has read",
        fix=TOKENIZER_FIX,
    )
