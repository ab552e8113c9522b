"""Edits of small local inputs: the jobs that read them begin anew, and the earlier results stay.

A job's identity has the path of an input. ``run.json`` records the digest of the content that the path had
first; once the content is another one, its digest enters the identities too. So a run without edits has the
identities of earlier releases, and undoing an edit brings the earlier results back.

Large and remote inputs are not hashed, and keep their finished work; see ``run_folder.changes``.
"""

import hashlib
import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from tokenmill import storage
from tokenmill.errors import InputChangedError
from tokenmill.inputs.finder import input_home
from tokenmill.listing.locations import list_input, needs_pin
from tokenmill.listing.repositories import commit_of
from tokenmill.run_folder.changes import REWRITTEN, find_input_changes, is_fresh
from tokenmill.run_folder.files.paths import has_manifest, is_job, is_run
from tokenmill.run_folder.files.places import replace_paths, split_move
from tokenmill.run_folder.graph import content_key, lay_out, source_of
from tokenmill.run_folder.jobs.job import InputContents, Recipe
from tokenmill.run_folder.jobs.ports import MODEL_INPUTS, RESUME_INPUT
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.reading import (
    folders_of,
    list_job_folders,
    read_first_paths,
    read_run,
    skip_if_damaged,
)
from tokenmill.run_folder.restore import jobs_to_do

__all__: list[str] = []

MAX_SMALL_BYTES = 100_000_000
"""An input of up to this size is hashed by every ``run`` and ``resume``."""
MAX_SMALL_FILES = 1000
_LARGE = "large"
"""Placeholder for the digest of a local input beyond these limits."""
_UNKNOWN = "unknown"
"""Placeholder for the digest of the content that an earlier release read."""
_KEEP_OPTION = "--keep-old-inputs"
SHIPPED_FILES = frozenset(
    [
        "data/quickstart_sources.yaml",
        "data/rubrics/educational.txt",
        "data/url_lists/README.md",
        "data/url_lists/domains.txt",
        "data/url_lists/hard_words",
        "data/url_lists/soft_words",
        "data/url_lists/substrings",
        "evaluation/capitals.yaml",
        "evaluation/school.yaml",
        "evaluation/sums.yaml",
    ]
)
"""The inputs below ``configs`` that an upgrade may change; in a checkout, users add their own files there."""


def with_recorded_edits(recipe: Recipe, run_url: str) -> Recipe:
    """Return the recipe with the edits that its run has last worked on."""
    if not is_run(run_url):
        return recipe
    return replace(recipe, edits=read_run(run_url)["recipe"].get("edits", {}))


def follow_edits(
    recipe: Recipe,
    run_dir: str,
    report: Callable[[str], None],
    *,
    keeps_old: bool = False,
    is_resume: bool = False,
) -> Recipe:
    """Return the recipe for the present content of its small local inputs; nothing is written.

    Args:
        recipe: a loaded recipe.
        run_dir: its run, which need not exist.
        report: gets a sentence for each input that was edited.
        keeps_old: keep the work on the earlier content, or return to it.
        is_resume: the command only continues a run, so it replaces no job whose work may be expensive.

    Raises:
        InputChangedError: it would have to, or the work on the earlier content is missing or unfinished.
    """
    run_url = storage.absolute(run_dir)
    recipe = with_recorded_edits(recipe, run_url)
    record = read_run(run_url) if is_run(run_url) else {}
    first = dict(record.get("first_contents", {}))
    earlier = dict(record.get("earlier_contents", {}))
    verified: list[str] = []
    inputs = _find_local_inputs(recipe, run_url)
    digests = {key: _digest_content(paths, run_url) for key, (_, paths) in inputs.items()}
    if keeps_old:
        recipe, earlier = _undo_last_edits(recipe, run_url, digests, first, earlier)
    replaced: dict[str, str] = {}
    for key, (name, paths) in inputs.items():
        digest = digests[key]
        before = recipe.edits.get(key, first.get(key))
        if not digest or before == digest == _LARGE:
            continue
        readers = _find_readers(run_url, paths) if digest != before else []
        if before is None:
            predicates = set() if digest == _LARGE else _find_changes(readers, paths)
            if not predicates:
                first[key] = digest
            if predicates <= {REWRITTEN}:  # a later time may be a copy's, so the job only warns of it
                continue
        if readers and keeps_old:
            _refuse_mixed_work(recipe, name, paths, run_url, before)
            report(f"warning: inputs.{name} has changed, and {_KEEP_OPTION} keeps the work on the old files")
            continue
        if digest != _LARGE:  # all large contents have this placeholder
            verified.append(content_key(paths))
        if digest == before:
            continue
        if is_resume:
            _refuse_lost_work(recipe, name, paths, run_dir, before)
        if readers:
            first.setdefault(key, _UNKNOWN)
            replaced[key] = before or _UNKNOWN
            report(_describe_edit(name, paths, run_dir, is_large_again=digest == first[key] == _LARGE))
        else:
            first[key] = digest
        recipe = _with_content(recipe, key, digest, first)
    contents = InputContents(first=first, earlier=replaced or earlier, verified=tuple(verified))
    return replace(recipe, contents=contents)


def _undo_last_edits(
    recipe: Recipe,
    run_url: str,
    digests: Mapping[str, str],
    first: Mapping[str, str],
    earlier: dict[str, str],
) -> tuple[Recipe, dict[str, str]]:
    """Return the recipe from before the edits that a command last followed, and the edits left to undo.

    If an input has been edited since, the user means that edit, and nothing is undone.
    """
    for key, digest in digests.items():
        if digest and recipe.edits.get(key, first.get(key)) not in (None, digest):
            return recipe, earlier
    inputs = {key: each for key, each in _find_local_inputs(recipe, run_url).items() if key in earlier}
    for key in inputs:
        recipe = _with_content(recipe, key, earlier[key], first)
    for name, paths in inputs.values():
        _refuse_missing_work(recipe, name, paths, run_url)
    return recipe, {}


def _with_content(recipe: Recipe, key: str, digest: str, first: Mapping[str, str]) -> Recipe:
    """Return the recipe whose jobs are those of an input's content with this digest."""
    edits = {**recipe.edits, key: digest}
    if digest == first.get(key):
        del edits[key]
    return replace(recipe, edits=edits)


def _describe_edit(name: str, paths: Sequence[str], run_dir: str, *, is_large_again: bool) -> str:
    if is_large_again:  # large contents all count as the same
        return (
            f"warning: inputs.{name} is large again, so the run returns to its first results, which may "
            "come from other files; for the present ones, give a new --run-dir"
        )
    return (
        f"inputs.{name} has changed ({', '.join(paths):.200}): the jobs that depend on it work on the "
        "present files, and the earlier results stay. To return to those: "
        f"tokenmill resume {shlex.quote(run_dir)} {_KEEP_OPTION}"
    )


def _find_local_inputs(recipe: Recipe, run_url: str) -> dict[str, tuple[str, tuple[str, ...]]]:
    """Return the name and the paths of each local input by its key, without models and shipped files."""
    readers = [(key, source) for job in recipe.jobs for key, source in job.inputs.items()]
    # A model's folder often has notes and results too, and a folder of checkpoints grows.
    model_keys = (*MODEL_INPUTS, "checkpoints", RESUME_INPUT)
    models = {recipe.inputs.get(source) for key, source in readers if key in model_keys}
    first_paths = read_first_paths(run_url)
    found = {}
    for name in dict.fromkeys(source for _, source in readers):
        if name not in recipe.inputs or recipe.inputs[name] in models:
            continue
        source = source_of(recipe, name)
        paths = tuple(path for part in (source, *source.parts) for path in part.paths) if source else ()
        if paths and not any(needs_pin(path) or _is_shipped(path) for path in paths):
            found[content_key(replace_paths(paths, first_paths))] = (name, paths)
    return found


def _is_shipped(path: str) -> bool:
    """Return whether a path names only shipped files, of this installation or of another."""
    home, configs, _ = path.rpartition("/configs/")
    if not configs or not (home == str(input_home()) or os.path.isdir(f"{home}/configs/recipes")):
        return False
    return all(file.url.removeprefix(f"{home}/configs/") in SHIPPED_FILES for file in list_input(path))


def _digest_content(paths: Sequence[str], run_url: str) -> str:
    """Return the digest of the names and bytes of an input's files; empty if they are gone or unreadable."""
    own = f"{run_url.rstrip('/')}/"
    files = [file for path in paths for file in list_input(path) if not file.url.startswith(own)]
    if len(files) > MAX_SMALL_FILES or sum(file.num_bytes for file in files) > MAX_SMALL_BYTES:
        return _LARGE
    # A job that still needs such files reports them itself.
    local = [storage.local_path(file.url) for file in files if not commit_of(file.version)]
    # A folder of documents is read without its forbidden files, so edits of the others must be noticed.
    readable = [path for path in local if os.access(path, os.R_OK)]
    if not files or not all(path.is_file() for path in local) or (local and not readable):
        return ""
    digest = hashlib.sha256()
    first_paths = read_first_paths(run_url)
    moves = [split_move(first_paths[path], path) for path in paths if path in first_paths]
    for checkout in (each for each in files if commit_of(each.version)):
        digest.update(os.fsencode(f"{_name_first(checkout.url, moves)}\0{checkout.version}"))
    for path in readable:
        with path.open("rb") as file:
            name = _name_first(str(path), moves)
            digest.update(os.fsencode(name) + b"\0" + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()


def _name_first(path: str, moves: Sequence[tuple[str, str]]) -> str:
    """Return a file's path from before its folder has moved, since a move is no edit."""
    for old, new in moves:
        if path.startswith(f"{new}/"):
            return old + path.removeprefix(new)
    return path


def _match_readers(run_url: str, paths: tuple[str, ...]) -> Callable[[Mapping[str, Source]], bool]:
    """Return a test of whether a job's sources have an input, at its present paths or at its first ones."""
    first_paths = read_first_paths(run_url)
    wanted = replace_paths(paths, first_paths)

    def reads(sources: Mapping[str, Source]) -> bool:
        parts = (part for source in sources.values() for part in (source, *source.parts))
        return any(replace_paths(part.paths, first_paths) == wanted for part in parts)

    return reads


def _find_readers(run_url: str, paths: tuple[str, ...]) -> list[JobFolder]:
    """Return the jobs that have worked on an input, also with earlier options."""
    reads = _match_readers(run_url, paths)
    readers = []
    for folder in list_job_folders(run_url):
        with skip_if_damaged(folder.url):
            if reads(folder.sources) and not is_fresh(folder):
                readers.append(folder)
    return readers


def _find_changes(readers: Sequence[JobFolder], paths: tuple[str, ...]) -> set[str]:
    """Return the changes that names, sizes and times show in a run without digests."""
    urls = {file.url for path in paths for file in list_input(path)}
    changes = (change for folder in readers for change in find_input_changes(folder))
    return {change.predicate for change in changes if change.url in urls}


def _refuse_missing_work(recipe: Recipe, name: str, paths: tuple[str, ...], run_url: str) -> None:
    """Refuse to return to jobs that have no work, since they would take the present files for the old."""
    reads = _match_readers(run_url, paths)
    folders = [node.folder for node in lay_out(recipe, run_url).values()]
    if not any(is_job(each.url) and reads(each.sources) and not is_fresh(each) for each in folders):
        raise InputChangedError(
            f"the run has no work on the earlier files of inputs.{name} with these options",
            where=", ".join(paths),
            fix=f"leave out {_KEEP_OPTION}, or put the earlier files back",
        )


def _find_mixing_jobs(recipe: Recipe, paths: tuple[str, ...], run_url: str, before: str | None) -> list[str]:
    """Return the jobs that would store work on an input's present files under the digest ``before``.

    Work without a digest may be mixed: it is never verified, so every command warns of its changed files.
    """
    if before in (None, _LARGE, _UNKNOWN):
        return []
    reads = _match_readers(run_url, paths)
    nodes = lay_out(recipe, run_url)
    return sorted(job for job in jobs_to_do(nodes) if reads(nodes[job].sources))


def _refuse_mixed_work(
    recipe: Recipe, name: str, paths: tuple[str, ...], run_url: str, before: str | None
) -> None:
    """Refuse to keep the old work while a job still has to read the input."""
    if jobs := _find_mixing_jobs(recipe, paths, run_url, before):
        raise InputChangedError(
            f"inputs.{name} has changed, and jobs still need its earlier files",
            where=", ".join(paths),
            expected=f"for {_KEEP_OPTION}, complete results of every job that reads it",
            got=f"new, changed, unfinished or released: {', '.join(jobs)}",
            fix=f"put the earlier files back; for the present ones, `tokenmill run` without {_KEEP_OPTION}",
        )


def _refuse_lost_work(
    recipe: Recipe, name: str, paths: tuple[str, ...], run_dir: str, before: str | None
) -> None:
    """Refuse to replace a job that has done more than some shards of only this small input."""
    reads = _match_readers(run_dir, paths)
    for job, folder in folders_of(run_dir).items():
        if not reads(folder.sources) or is_fresh(folder):
            continue
        has_checkpoints = bool(storage.list_names(folder.at("progress")))
        if has_manifest(folder.url) or has_checkpoints or len(folder.sources) > 1 or before == _LARGE:
            keep = f"tokenmill resume {shlex.quote(run_dir)} {_KEEP_OPTION}"
            if _find_mixing_jobs(recipe, paths, storage.absolute(run_dir), before):
                keep = "put them back"
            raise InputChangedError(
                f"inputs.{name} has changed since the job {job} read it",
                where=", ".join(paths),
                expected="the files that the run has worked on",
                fix="for the present files, repeat the command `tokenmill run`; to continue with the work on "
                f"the earlier ones: {keep}",
            )
