"""Keep the test and validation splits of a dataset folder out of the training data.

``recipes.stages`` runs this pass. A folder or glob with such splits gets the option ``#heldout=skip``,
which is part of the identity of the jobs that read it. So all jobs list the same files.
"""

import contextlib
import logging
import shlex
from collections.abc import Collection, Iterator, Sequence

from tokenmill import storage
from tokenmill.errors import InputError, TokenmillError
from tokenmill.executors.references.finder import input_url
from tokenmill.recipes.draft import RecipeDraft, paths_of, read_mapping
from tokenmill.recipes.run_documents import find_document_keys
from tokenmill.run_folder.files.paths import find_run, is_job
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.listing import crawl, samples
from tokenmill.run_folder.listing.input_files import short_names
from tokenmill.run_folder.listing.locations import is_whole_dataset, list_input, list_whole_path
from tokenmill.run_folder.listing.options import ALL_SPLITS, SKIP_HELDOUT, split_options
from tokenmill.run_folder.listing.split_names import (
    HELDOUT_SPLITS,
    find_split,
    find_untrained,
    join_file_names,
)
from tokenmill.run_folder.reading import folders_of

_HELDOUT_INPUTS = ("heldout", "heldout_rows", "items", "targets")
"""The names of the job inputs whose data only scores a model or decontaminates a corpus."""
_log = logging.getLogger("tokenmill.driver")


def leave_out_heldout_splits(draft: RecipeDraft) -> RecipeDraft:
    """Leave the test and validation splits out of the folders from which a recipe makes training data."""
    corpus_inputs = set(_list_corpus_inputs(draft))
    job_by_rows_input = {str(draft.inputs_of(job).get("rows")): job for job in _list_example_jobs(draft)}
    for name, value in draft.inputs.items():
        texts = paths_of(value)
        if name in corpus_inputs:
            texts = tuple(_skip_in_corpus(draft, text) for text in texts)
            _check_remaining_files(draft, name, texts)
        elif name in job_by_rows_input:
            texts = tuple(_skip_in_rows(draft, text, job_by_rows_input[name]) for text in texts)
        draft = draft.with_paths(name, texts)
    return draft


def _list_corpus_inputs(draft: RecipeDraft) -> Iterator[str]:
    """Yield the sources of the jobs that make documents, tokens or a tokenizer for training."""
    for job in draft.jobs:
        document_sources = [str(draft.inputs_of(job)[key]) for key in find_document_keys(draft, job)]
        sources = [source for source in document_sources if draft.inputs.get(source)]
        if not sources:
            continue
        if JobKind(role=draft.role_of(job)).makes_corpus and not _is_only_for_scores(draft, job, {job}):
            yield from sources


def _is_only_for_scores(draft: RecipeDraft, job: str, seen: Collection[str]) -> bool:
    """Return whether a job's outputs are read, directly or through later jobs, only as held-out data."""
    uses = [
        (reader, key)
        for reader in draft.jobs
        for key, source in draft.inputs_of(reader).items()
        if str(source).partition(".")[0] == job and reader not in seen
    ]
    for reader, key in uses:
        if key not in _HELDOUT_INPUTS and not _is_only_for_scores(draft, reader, {*seen, reader}):
            return False
    return bool(uses)


def _list_example_jobs(draft: RecipeDraft) -> Iterator[str]:
    """Yield the jobs that make the examples of a fine-tuning, unless the user has asked for all splits."""
    for job, values in draft.jobs.items():
        has_rows = "rows" in draft.inputs_of(job) and draft.is_built_in_for(job, "examples")
        if has_rows and not read_mapping(values, "config").get("all_splits"):
            yield job


def _skip_in_corpus(draft: RecipeDraft, text: str) -> str:
    """Append ``#heldout=skip`` to the path of a corpus that has held-out splits, with a warning."""
    heldout, _ = _find_heldout(draft, text)
    if not heldout:
        return text
    _log.warning(
        "warning: %s: files of a test or validation split are skipped: %s. To read them too: %s",
        text,
        join_file_names(heldout),
        shlex.quote(f"{text}#split={ALL_SPLITS}"),
    )
    return text + SKIP_HELDOUT


def _skip_in_rows(draft: RecipeDraft, text: str, job: str) -> str:
    """Skip the held-out splits of fine-tuning rows that only a README or a ``DatasetDict`` reveals.

    The job itself recognizes held-out splits by their file names.
    """
    heldout, paths = _find_heldout(draft, text)
    hidden_heldout = set(heldout) - find_untrained(paths)
    if not hidden_heldout:
        return text
    skipped = [path for path in heldout if path in hidden_heldout or find_split(path) != "validation"]
    _log.warning(
        "warning: %s: files of a test or validation split are skipped: %s. To train on them: "
        "--set jobs.%s.config.all_splits=true",
        text,
        join_file_names(skipped),
        job,
    )
    return text + SKIP_HELDOUT + ("" if split_options(text)[1].validation else "#validation=auto")


def _find_heldout(draft: RecipeDraft, text: str) -> tuple[list[str], list[str]]:
    """Return the paths of the held-out files in a folder or glob, and the paths of all its files."""
    location, options = split_options(text)
    files = _list_files(draft, text, is_whole=True)
    if options.heldout or not _may_have_splits(files):
        return [], []
    # deferred: they need fsspec and urllib
    from tokenmill.run_folder.listing.dataset_splits import open_matches
    from tokenmill.run_folder.listing.heldout_files import find_heldout_files

    folder = open_matches(input_url(location), files)
    if folder is None:
        return [], []
    heldout = list(find_heldout_files(folder))
    if heldout and draft.begun_run and _has_planned_files(draft.begun_run, text, heldout):
        return [], []
    return heldout, list(folder.list_below(""))


def _has_planned_files(run_url: str, text: str, paths: Sequence[str]) -> bool:
    """Return whether a job of a run has planned to read one of ``paths`` through the input path ``text``.

    A stored plan may hold all splits that a glob matches. Leaving some out now would repeat the run's jobs.
    """
    location, _ = split_options(text)
    url = input_url(location) + text.removeprefix(location)
    endings = tuple(f"/{path}" for path in paths)
    for job_folder in folders_of(run_url).values():
        if not is_job(job_folder.url) or job_folder.num_shards() is None:
            continue
        names = [name for name, source in job_folder.sources.items() if url in source.paths]
        if any(
            piece.url.endswith(endings) for name in names for piece in job_folder.list_planned_pieces(name)
        ):
            return True
    return False


def _may_have_splits(files: Sequence[storage.FileInfo]) -> bool:
    """Return whether any file is a README or is named like a held-out split. This check is quick."""
    if len(files) < 2:
        return False
    names = short_names([file.url for file in files]).values()
    parts = {part for name in names for part in name.split("/")}
    return "README.md" in parts or any(find_split(part) in HELDOUT_SPLITS for part in parts)


def _list_files(draft: RecipeDraft, text: str, *, is_whole: bool = False) -> list[storage.FileInfo]:
    """Return the files of an input path. With ``is_whole``, include those that its options leave out.

    The list is empty if the user has chosen a split, or if the path cannot be a dataset in a folder.
    """
    location, options = split_options(text)
    is_crawl_or_sample = location.startswith((crawl.SCHEME, samples.SCHEME)) or crawl.is_paths_file(location)
    if options.split or options.config or is_crawl_or_sample or not location:
        return []
    if find_run(location) or is_whole_dataset(location) or not draft.may_read(location):
        return []
    with contextlib.suppress(TokenmillError):  # the later check of the recipe's inputs reports the error
        url = input_url(location)
        return list_whole_path(url, options) if is_whole else list_input(url + text.removeprefix(location))
    return []


def _check_remaining_files(draft: RecipeDraft, name: str, texts: Sequence[str]) -> None:
    """Refuse files named like a test split that a folder or glob includes. Warn if the user named them."""
    listings = {text: _list_files(draft, text) for text in texts}
    for text, files in listings.items():
        suspect_paths = _find_suspects(files)
        if suspect_paths and not draft.begun_run:
            whole_path = shlex.quote(f"{text.removesuffix(SKIP_HELDOUT)}#split={ALL_SPLITS}")
            raise InputError(
                "files that are named like a test or validation split would become training data",
                where=f"inputs.{name}: {text}",
                got=join_file_names(suspect_paths),
                fix=f"name only the other files, or read them all: {whole_path}",
            )
    if suspect_paths := _find_suspects([file for files in listings.values() for file in files]):
        _log.warning(
            "warning: inputs.%s: you have listed files that are named like a test or validation split: %s. "
            "To keep them out of the training data, list only the other files",
            name,
            join_file_names(suspect_paths),
        )


def _find_suspects(listed: Sequence[storage.FileInfo]) -> set[str]:
    """Return the paths that are named like a test or validation split, if there are other data files."""
    files = {file.url: file for file in listed}
    if len(files) < 2:
        return set()
    names = short_names(sorted(files))
    if not any(find_split(path) in HELDOUT_SPLITS for path in names.values()):
        return set()
    from tokenmill.run_folder.listing.heldout_files import (  # deferred, as above
        list_dataset_paths,
        may_be_data,
    )

    by_path = {path: files[url] for url, path in names.items()}
    data_paths = list_dataset_paths(by_path)
    suspect_paths = {path for path in data_paths if find_split(path) in HELDOUT_SPLITS}
    if len(suspect_paths) == len(data_paths):  # the user wants just these splits, or this is no data set
        suspect_paths = find_untrained(filter(may_be_data, by_path))
    return suspect_paths
