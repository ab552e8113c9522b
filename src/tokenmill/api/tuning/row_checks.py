"""Check the rows of a fine-tuning job before the run starts.

Without this check, a bad row would be found only after the model's weights were downloaded and imported.
``run`` calls ``check_rows``, and ``plan`` calls ``find_row_stops``. Both do a trial run of the job that turns
rows into training examples, in a temporary folder. Only local files are checked, and of a large input only
the beginning.
"""

import contextlib
import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from tokenmill import storage
from tokenmill.api.options import print_warning
from tokenmill.config.values import build
from tokenmill.errors import FixScope, MissingExtraError, TokenmillError
from tokenmill.run_folder.files.paths import has_manifest
from tokenmill.run_folder.graph import Node, lay_out
from tokenmill.run_folder.jobs.job import Job, Piece, Recipe, Shard, Task
from tokenmill.run_folder.jobs.plan import make_whole_pieces
from tokenmill.run_folder.jobs.ports import role_of_entry
from tokenmill.run_folder.ledger import input_files
from tokenmill.run_folder.listing.input_files import InputFile
from tokenmill.run_folder.listing.locations import is_local_input
from tokenmill.tokens.chat.defaults import TOOLS_WARNING, PromptDefaults

if TYPE_CHECKING:
    from tokenmill.alignment.preparing.config import PrepareConfig
    from tokenmill.tokens.tokenizer import Tokenizer


_MAX_BYTES = 2_000_000
"""Inputs up to this many bytes are checked in full. Of larger ones, only the beginning is checked."""
_NO_VERDICT = "There will be no verdict on whether the training helps"
_MAX_FILES = 8
_ADVISED_SHARE = 0.2
_SAMPLE_TOKENS = 200_000
_SAMPLE_BROKEN_SHARE = 0.5
"""Share of malformed rows above which a sample is refused.

It is high because the beginning of an input says little about the rest.
"""


def check_rows(recipe: Recipe, run_dir: str) -> None:
    """Raise a job's error about its local rows now, if the job would first wait for a model's import.

    Any other job soon reports its errors itself. Its rows are read here only to warn that they may have the
    wrong prompt.
    """
    for node, importer, inherited_prompt in _list_example_jobs(recipe, run_dir):
        waits_for_import = importer is not None and not has_manifest(importer.folder.url)
        may_have_wrong_prompt = (
            inherited_prompt not in (None, PromptDefaults()) or "heldout_rows" in node.sources
        )
        if not waits_for_import and (not may_have_wrong_prompt or has_manifest(node.folder.url)):
            continue
        # A login node may lack the packages of the tasks.
        with contextlib.suppress(MissingExtraError if waits_for_import else TokenmillError):
            if tokenizer := _find_tokenizer(node, importer, run_dir):
                context_tokens = _read_context(node, recipe, run_dir)
                _check_job(node, tokenizer, inherited_prompt, context_tokens, _print_warning)


def _print_warning(text: str) -> None:
    print_warning(f"warning: {text}")


def find_row_stops(recipe: Recipe, run_dir: str, warn: Callable[[str], None]) -> list[str]:
    """Return a message for each unfinished job that would refuse its local rows. Warnings go to ``warn``."""
    for warning in _list_disabled_verdicts(recipe):
        warn(warning)
    stops = []
    for node, importer, inherited_prompt in _list_example_jobs(recipe, run_dir):
        if has_manifest(node.folder.url):
            continue
        tokenizer = None
        try:
            if tokenizer := _find_tokenizer(node, importer, run_dir):
                _check_job(node, tokenizer, inherited_prompt, _read_context(node, recipe, run_dir), warn)
        except TokenmillError as error:
            if tokenizer is None or isinstance(error, MissingExtraError):
                warn(f"the rows of {node.job.name} are not checked: {error.what}")
                continue
            # The summary may cut the line, so the fix comes early.
            parts = [error.what, error.where, error.fix, error.got and f"got {error.got}"]
            stops.append("; ".join(filter(None, parts)))
    return stops


def _list_example_jobs(
    recipe: Recipe, run_dir: str
) -> Iterator[tuple[Node, Node | None, PromptDefaults | None]]:
    """Yield each job that makes examples from local rows.

    Each comes with the import job that supplies its tokenizer, if any, and with the prompt defaults that its
    rows inherit from an earlier stage.
    """
    if not any(map(_makes_examples, recipe.jobs)):
        return
    nodes = lay_out(recipe, storage.absolute(run_dir))
    for node in nodes.values():
        paths = node.sources["rows"].paths if "rows" in node.sources else ()
        if _makes_examples(node.job) and paths and all(map(is_local_input, paths)):
            parent = nodes.get(node.job.inputs.get("tokenizer", "").partition(".")[0])
            importer = parent if parent and role_of_entry(parent.job.entry).name == "import" else None
            yield node, importer, _read_earlier_stage(node, nodes, run_dir)


def _read_earlier_stage(reader: Node, nodes: Mapping[str, Node], run_dir: str) -> PromptDefaults | None:
    """Return the prompt and the columns that a job's rows inherit, or None if they are not known yet."""
    from tokenmill.alignment.preparing.inheriting import read_earlier_stage  # deferred: few recipes get here

    source = reader.sources.get("earlier_stage")
    writer = nodes.get(reader.job.inputs.get("earlier_stage", "").partition(".")[0])
    if writer and not has_manifest(writer.folder.url):
        is_import = role_of_entry(writer.job.entry).name == "import" and "adapter" not in writer.sources
        if not is_import:
            return None
        source = writer.sources["model"]
    if source is None:
        return PromptDefaults()
    with contextlib.suppress(TokenmillError):  # the job that reads a damaged model reports it in full
        files = input_files(source, "earlier_stage", storage.absolute(run_dir))
        return read_earlier_stage(make_whole_pieces(files))
    return None


def _read_context(reader: Node, recipe: Recipe, run_dir: str) -> int:
    """Return the context of the model that limits a job's rows, or 0 if it is not known yet."""
    from tokenmill.alignment.preparing.lengths import read_context  # deferred: few recipes get here

    run_url = storage.absolute(run_dir)
    source = reader.sources.get("context_from")
    writer = lay_out(recipe, run_url).get(reader.job.inputs.get("context_from", "").partition(".")[0])
    if writer and not has_manifest(writer.folder.url):
        source = writer.sources.get("model") if role_of_entry(writer.job.entry).name == "import" else None
    if source is None:
        return 0
    with contextlib.suppress(TokenmillError):  # the job that reads a damaged model reports it in full
        return read_context(make_whole_pieces(input_files(source, "context_from", run_url)))
    return 0


def _find_tokenizer(node: Node, importer: Node | None, run_dir: str) -> "Tokenizer | None":
    """Load a job's tokenizer.

    Returns None if another job has yet to make it, or if it comes with remote weights.
    """
    from tokenmill.models.stored import find_model, load_own_tokenizer  # deferred: few recipes get here
    from tokenmill.tokens.files import load_tokenizer

    run_url = storage.absolute(run_dir)
    if importer and not has_manifest(importer.folder.url):
        if "adapter" in importer.sources:
            return None
        source = importer.sources["model"]
        model = find_model({file.name: file.url for file in input_files(source, "model", run_url)})
        return load_own_tokenizer(model) if model else None
    source = node.sources["tokenizer"]
    if not all(has_manifest(result.folder) for result in source.results):
        return None
    return load_tokenizer(input_files(source, "tokenizer", run_url))


def _makes_examples(job: Job) -> bool:
    """Return whether a job turns rows into examples with tokenmill's own code.

    A user's entry may have different options, and so is not checked.
    """
    return "rows" in job.inputs and job.kind.is_built_in_for("examples")


def _check_job(
    node: Node,
    tokenizer: "Tokenizer",
    inherited_prompt: PromptDefaults | None,
    context_tokens: int,
    warn: Callable[[str], None],
) -> None:
    """Make examples from a job's rows as a trial, raise any error, and pass the warnings to ``warn``."""
    from tokenmill.alignment.prepare import (
        check_named_columns,
        find_absent_columns,
        list_named_columns,
        list_warnings,
        try_rows,
    )
    from tokenmill.alignment.preparing.config import PrepareConfig
    from tokenmill.alignment.preparing.inheriting import describe_inherited, inherit

    job = node.job
    options = build(PrepareConfig, job.config, f"jobs.{job.name}.config")
    files = input_files(node.sources["rows"], "rows")
    is_sample = sum(file.num_bytes for file in files) > _MAX_BYTES
    # For a large input, read only a sample, hold out nothing, and tolerate more malformed rows.
    if is_sample:
        options = replace(options, heldout_share=0.0, num_heldout_rows=0, use_validation_split=False)
        files = files[:_MAX_FILES]
        share = max(_SAMPLE_BROKEN_SHARE, job.tolerance.broken_share)
        job = replace(job, tolerance=replace(job.tolerance, broken_share=share))
        options = replace(options, max_total_tokens=_SAMPLE_TOKENS, source_weights=None)
    shard = Shard(index=0, inputs={"rows": _first_pieces(files), "heldout_rows": _find_small_heldout(node)})
    has_all_heldout = bool(shard.inputs["heldout_rows"]) or "heldout_rows" not in node.sources
    silent = logging.Logger("rows", logging.CRITICAL)  # the real job will report the rows that it drops
    with tempfile.TemporaryDirectory(prefix="tokenmill-rows-") as folder:
        task = Task(job=job, shard=shard, num_shards=1, attempt="check", job_url=folder, log=silent)
        given_options = options
        options = inherit(given_options, task, inherited_prompt or PromptDefaults())
        lengths = options.start_lengths(context_tokens)
        try:
            num_heldout, row_facts = try_rows(options, task, tokenizer, lengths)
            if options.max_tokens == "auto" and not is_sample and has_all_heldout:
                lengths.check_dropped("jobs.JOB.config.")
            if not is_sample and has_all_heldout:
                check_named_columns(options, [shard])
        except TokenmillError as error:
            if inherited_prompt is None and "no_column" in error.got:  # the earlier stage may name the column
                return
            error.scope_fix(FixScope(job=job.name))
            raise
    for name in find_absent_columns(options, [shard], list_named_columns(options)):
        warn(f"No checked row has the column {name}, so the job will fail unless other rows have it")
    for name in find_absent_columns(options, [shard], options.only_columns):
        warn(f"No checked row has the column {name}; check only_columns, unless other rows have it")
    if inherited := describe_inherited(given_options, options):
        warn(inherited)
    if inherited_prompt is not None and inherited_prompt.expects_tools and not row_facts.has_tools:
        warn(TOOLS_WARNING)
    if options.max_tokens == "auto":  # the note on truncated rows names the limit
        options = replace(options, max_tokens=lengths.allowed_tokens)
    for warning in list_warnings(options, task, tokenizer):
        warn(warning)
    if not is_sample and has_all_heldout:
        _check_heldout(options, task, num_heldout, warn)


def _check_heldout(options: "PrepareConfig", task: Task, count: int, warn: Callable[[str], None]) -> None:
    """Warn if ``count`` held-out questions are too few to decide whether the training helps.

    A larger held-out share is suggested only if it can help.
    """
    from tokenmill.alignment.heldout.files import RowFiles  # deferred: few recipes get here
    from tokenmill.alignment.heldout.groups import MIN_USEFUL_GROUPS

    files = RowFiles(task, all_splits=options.all_splits, use_validation_split=options.use_validation_split)
    if count >= MIN_USEFUL_GROUPS or not (files.has_given or 0 < options.heldout_share < 1):
        return
    if files.has_given:
        fix = "Add validation rows"
    elif options.min_heldout_questions >= MIN_USEFUL_GROUPS:
        fix = "Add rows with other questions"
    else:
        # Double the share, but go at most halfway to 1, and suggest at least _ADVISED_SHARE.
        share = max(_ADVISED_SHARE, min(2 * options.heldout_share, (1 + options.heldout_share) / 2))
        fix = f"Add rows, or hold out more of them: --validation-share {share:g}"
    warn(f"{_NO_VERDICT}: it needs {MIN_USEFUL_GROUPS} different held-out questions, and gets {count}. {fix}")


def _list_disabled_verdicts(recipe: Recipe) -> Iterator[str]:
    """Yield a warning for each option that rules out deciding whether the training helps.

    Such an option leaves no held-out examples, whatever the rows are.
    """
    tunings = [job for job in recipe.jobs if job.kind.is_tuning]
    for job in tunings:
        if job.config.get("heldout_examples") == 0:
            yield f"{_NO_VERDICT}, since jobs.{job.name}.config.heldout_examples is 0"
    for job in filter(_makes_examples, recipe.jobs if tunings else ()):
        may_have_validation_rows = "heldout_rows" in job.inputs or job.config.get("use_validation_split")
        holds_out_nothing = job.config.get("heldout_share") == 0 and not job.config.get("num_heldout_rows")
        if holds_out_nothing and not may_have_validation_rows:
            yield f"{_NO_VERDICT}, since {job.name} holds out no rows. To get one: --validation-share 0.05"


def _find_small_heldout(node: Node) -> tuple[Piece, ...]:
    """Return the pieces of ``--eval-data`` if they are local, and small enough to be checked in full."""
    source = node.sources.get("heldout_rows")
    if source is None or not source.paths or not all(map(is_local_input, source.paths)):
        return ()
    files = input_files(source, "heldout_rows")
    return _first_pieces(files) if sum(file.num_bytes for file in files) <= _MAX_BYTES else ()


def _first_pieces(files: Sequence[InputFile]) -> tuple[Piece, ...]:
    return tuple(map(_first_piece, files, range(len(files))))


def _first_piece(file: InputFile, index: int) -> Piece:
    return replace(make_whole_pieces([file])[0], file_index=index, end=min(file.num_bytes, _MAX_BYTES))
