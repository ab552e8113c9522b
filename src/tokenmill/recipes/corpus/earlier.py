"""Apply the input ``earlier``, with which a run adds new data to the corpus of finished runs.

    earlier runs, and theirs      this run
    MinHash signatures ─────────► buckets, or a gang: near-duplicates of their documents are dropped
    tokenizer.tokenizer ────────► tokenizer: so that one training run can read the tokens of all runs
    removals/ ──────────────────► removals/, copied by the driver: what was taken down does not come back
    the files that they read ───► are left out of the crawl

These passes run while a recipe is loaded. The earlier runs' signatures are used as the index, unchanged. They
propose candidates, which the jobs of ``duplicate_check`` compare with the documents that those runs kept.

To *sign* documents is to compute their MinHash signatures. A gang job that has not saved its signatures still
has the documents that it read. An added job signs them again.
"""

import bisect
import functools
import logging
import re
import shlex
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from tokenmill import storage
from tokenmill.config.differences import flatten
from tokenmill.data.document import EXTENSION
from tokenmill.errors import ConfigError, InputError
from tokenmill.executors.references.finder import InputFinder, input_url
from tokenmill.recipes.code.inputs import list_by_repository
from tokenmill.recipes.corpus.earlier_filters import refuse_forgotten_filters
from tokenmill.recipes.corpus.released_texts import KEPT_INPUT
from tokenmill.recipes.draft import RecipeDraft, is_shipped, paths_of
from tokenmill.recipes.given_tokenizer import replacing_inputs
from tokenmill.recipes.overrides import find_job_overrides
from tokenmill.recipes.run_documents import resolve_run_folder
from tokenmill.run_folder.changes import is_unchanged
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.files.paths import is_run
from tokenmill.run_folder.jobs.job import Job, Recipe, Result
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.listing.file_columns import name_single_files
from tokenmill.run_folder.listing.input_files import short_names
from tokenmill.run_folder.listing.locations import list_input
from tokenmill.run_folder.listing.options import split_options
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.reporting.units import counted
from tokenmill.run_folder.source_files import list_source_files
from tokenmill.run_folder.task.document_watch import LOST_FILES_COUNTER, LOST_FILES_TITLE, shorten
from tokenmill.storage.paths import plain_url

INPUT = "earlier"
_SIGNATURES = "tokenmill.data.dedup.minhash.run_signatures"
_BUCKETS = "tokenmill.data.dedup.minhash.run_buckets"
TOGETHER = "tokenmill.data.dedup.minhash.run_together"
INDEX = "tokenmill.data.dedup.minhash.run_index"
_SAVED_INPUT = "earlier_saved_signatures"
_UNSIGNED_INPUT = "earlier_documents"
READABLE_INPUT = "earlier_signatures_with_texts"
UNREADABLE_INPUT = "earlier_signatures_without_texts"
SIGNING_JOB = "earlier_signatures"
_MERGING_JOB = "earlier_index"
_HASH_OPTIONS = (
    *("ngram_words", "num_bands", "rows_per_band", "threshold", "false_positive_weight"),
    *("seed", "numbers_alike", "skip_licence_headers", "hash_bits", "exact_words"),
)
"""The MinHash options that must be equal for signatures to be comparable."""
INHERITED_HASH_OPTIONS = ("exact_words", "false_positive_weight")
"""The MinHash options whose defaults come from the earlier signatures, if there are any."""
_DEFAULT_HASH_BITS = 64
"""The width of the hash functions in a job whose config omits it."""
_RESULT = re.compile(r"(.+):([\w-]+)\.(signatures|documents)")
"""Matches an output of a run: ``RUN:job.signatures`` or ``RUN:job.documents``."""
_RETRIED_FILE = re.compile(r"(.+): (?:unknown_encoding|no_permission)(?: .*)?")
"""Matches a report's note on a skipped file that another run may read, although it is unchanged."""
_MAX_NAMED_FILES = 2000
"""The most new files that are listed one by one in place of a crawl.

Each listed file costs a request whenever the recipe is loaded.
"""
_MAX_ADDED_FOLDERS = 3
"""The most parent folders that are added to a file's name to make it unique.

More would put much of the file's absolute path into every document id.
"""
_log = logging.getLogger("tokenmill.driver")


@dataclass(frozen=True, kw_only=True)
class _EarlierRun:
    """A finished run whose corpus the new one continues."""

    url: str
    folders: Mapping[str, JobFolder]
    signing: Job
    """The job that has computed the MinHash signatures."""

    @property
    def has_signatures(self) -> bool:
        """Whether the signatures were saved."""
        return self.signing.kind.role == "minhash" or bool(self.signing.config.get("save_signatures"))

    @property
    def output(self) -> str:
        """The ``job.port`` that new documents are compared with: the signatures, or else their documents."""
        job = self.signing
        if self.has_signatures:
            return f"{job.name}.signatures"
        return job.inputs[find_document_input(job.inputs, job.config, job.sharding.over)]

    @property
    def identity(self) -> str:
        """The identity of the job that wrote ``output``. It stays the same when the run is moved."""
        return str(self.folders[self.output.partition(".")[0]].record["identity"])

    def find_kept_result(self, released_texts: Mapping[str, Result]) -> str:
        """Return the documents that the deduplication kept, as ``RUN:job.port``, or "" if they are gone.

        The ``released_texts`` count as present, unless their job has changed since.
        """
        for name, folder in self.folders.items():
            job = folder.job
            if not (job.kind.is_built_in_for("dedup_filter") and self._uses_signatures(job)):
                continue
            port = job.config["writer"]["port"]
            outputs = (output["name"] for output in (folder.manifest() or {}).get("outputs", ()))
            has_files = any(file.startswith(f"{port}/") and file.endswith(EXTENSION) for file in outputs)
            result = f"{self.url}:{name}.{port}"
            was_read = (
                result in released_texts and released_texts[result].identity == folder.record["identity"]
            )
            if was_read or (has_files and port not in released_ports(folder.url)):
                return result
        return "" if self.has_signatures else self.result

    def _uses_signatures(self, job: Job) -> bool:
        """Return whether a job reads tables that were made from the signatures."""
        names = {source.partition(".")[0] for source in job.inputs.values()}
        parents = [self.folders[name].job for name in names & self.folders.keys()]
        tables = (parent for parent in parents if parent.kind.role == "dedup_tables")
        return self.signing.name in names or any(map(self._uses_signatures, tables))

    @property
    def result(self) -> str:
        """The path of ``output`` as a recipe input: ``RUN:job.port``."""
        return f"{self.url}:{self.output}"


def continue_earlier_runs(draft: RecipeDraft) -> RecipeDraft:
    """Deduplicate a recipe's documents against the runs in the input ``earlier``, and skip their files.

    Raises:
        InputError: an earlier run is missing or unfinished, or has already read the whole crawl.
        ConfigError: the earlier runs are not compatible with each other or with the recipe.
    """
    given_runs = _list_given_runs(draft)
    if not given_runs:
        return draft
    where = str(draft.place.at("inputs", INPUT))
    comparing_job = _find_comparing_job(draft, where)
    runs = _read_runs(given_runs, draft)
    draft = draft.with_input(INPUT, tuple(run.result for run in runs))
    # A gang both computes and compares signatures. A job of buckets gets them from its parent.
    signing_job = comparing_job
    if draft.role_of(comparing_job) == "dedup_buckets":
        options = {**(draft.jobs[comparing_job].get("config") or {}), "index": "index"}
        draft = draft.with_job(comparing_job, {**draft.jobs[comparing_job], "config": options})
        signing_job = draft.inputs_of(comparing_job).get("signatures", "").partition(".")[0]
    draft = _with_licence_headers(draft, runs, signing_job)
    draft = _with_hash_bits(draft, runs, signing_job, where)
    draft = _with_inherited_hashes(draft, runs, signing_job)
    draft = _with_texts(draft, runs, signing_job)
    crawl_input = _find_crawl(draft, signing_job if signing_job in draft.jobs else comparing_job)
    draft = _with_index(draft, comparing_job, runs)
    # These checks need the complete configs, so they run after the recipe is built.
    hash_check = functools.partial(_refuse_other_hashes, runs, signing_job, where, draft.flags_by_key)
    checks = [hash_check]
    has_typed_languages = any(override.path[-1] == "languages" for override in draft.overrides)
    if draft.language is None and not has_typed_languages:
        checks.append(functools.partial(_refuse_forgotten_languages, runs[0]))
    checks.append(functools.partial(refuse_forgotten_filters, runs[0].url, draft))
    draft = replace(draft, late_checks=(*draft.late_checks, *checks))
    if crawl_input in draft.inputs:
        draft = _without_read_files(draft, crawl_input, runs)
        draft = _with_new_names(draft, crawl_input, runs)
    return draft


def _list_given_runs(draft: RecipeDraft) -> Sequence[str]:
    """Return the paths of the input ``earlier``.

    Returns no paths if a job of the recipe reads that input itself, or if the inputs need not exist.
    """
    is_read_by_job = any(INPUT in draft.inputs_of(job).values() for job in draft.jobs)
    return () if is_read_by_job or not draft.need_inputs else paths_of(draft.inputs.get(INPUT))


def _find_comparing_job(draft: RecipeDraft, where: str) -> str:
    """Return the one job of the recipe that compares MinHash signatures."""
    found = [name for name in draft.jobs if draft.role_of(name) == "dedup_buckets"]
    # Exact deduplication uses the same entry to compare its hashes, so leave those jobs out.
    hashes = {f"{name}.signatures" for name in draft.jobs if draft.role_of(name) == "dedup_tables"}
    found = [name for name in found if hashes.isdisjoint(draft.inputs_of(name).values())]
    found += [name for name in draft.jobs if _is_gang_with_signatures(draft, name)]
    if len(found) != 1 or "index" in draft.inputs_of(found[0]):
        raise ConfigError(
            "the recipe cannot be deduplicated against earlier runs",
            where=where,
            expected=f"one job without an index: {_BUCKETS}, or {TOGETHER} with save_signatures",
            got=", ".join(found) or "no such job",
            fix="add the input to that job yourself: inputs: {index: earlier} with config: {index: index}",
        )
    return found[0]


def _is_gang_with_signatures(draft: RecipeDraft, name: str) -> bool:
    options = draft.jobs[name].get("config")
    saves_signatures = isinstance(options, Mapping) and bool(options.get("save_signatures"))
    return saves_signatures and draft.role_of(name) == "dedup_tables"


def _with_index(draft: RecipeDraft, comparing: str, runs: Sequence[_EarlierRun]) -> RecipeDraft:
    """Give the earlier runs' signatures to the job ``comparing``, as its input ``index``.

    If some runs have not saved their signatures, jobs are added that compute them again.
    """
    unsigned = [run for run in runs if not run.has_signatures]
    if not unsigned:
        return draft.rewired(comparing, {"index": INPUT})
    # A later check rejects runs whose settings differ from the recipe's, so any run's settings will do.
    settings = unsigned[0].signing.config
    signing = {
        "entry": _SIGNATURES,
        "inputs": {"documents": _UNSIGNED_INPUT},
        "config": {key: settings[key] for key in _HASH_OPTIONS if key in settings},
    }
    draft = draft.with_input(_UNSIGNED_INPUT, tuple(run.result for run in unsigned))
    draft = draft.with_job(SIGNING_JOB, signing)
    saved = tuple(run.result for run in runs if run.has_signatures)
    if not saved:
        return draft.rewired(comparing, {"index": f"{SIGNING_JOB}.signatures"})
    merging = {
        "entry": INDEX,
        "inputs": {"signatures": f"{SIGNING_JOB}.signatures", "index": _SAVED_INPUT},
        "config": {"index": "index", "scope": "all"},
        "sharding": {"mode": "count"},
    }
    draft = draft.with_input(_SAVED_INPUT, saved).with_job(_MERGING_JOB, merging)
    return draft.rewired(comparing, {"index": f"{_MERGING_JOB}.index"})


def _read_runs(given: Sequence[str], draft: RecipeDraft) -> list[_EarlierRun]:
    """Return the given runs and all the earlier runs that they build on, without duplicates.

    A run that is given as ``RUN:job.signatures`` is taken alone, without its earlier runs.
    """
    runs: dict[str, _EarlierRun] = {}
    result_by_identity: dict[str, str] = {}
    for text in given:
        run = _read_run(text, draft)
        runs.setdefault(run.identity, run)
        if not _RESULT.fullmatch(text):
            recipe = read_run(run.url)["recipe"]
            results = recipe.get("results", {})
            # Each run has recorded its whole chain of earlier runs, so no recursion is needed.
            chain = results.keys() & recipe["inputs"].get(INPUT, ())
            result_by_identity |= {results[result]["identity"]: result for result in sorted(chain)}
    # Add the runs that the given runs build on.
    missing_runs = []
    for identity, result in result_by_identity.items():
        url = result.rpartition(":")[0]
        if identity in runs:  # it was given too, perhaps at the place to which it has moved
            continue
        if is_run(url):
            run = _read_run(result, draft)
            runs.setdefault(run.identity, run)
        else:
            missing_runs.append(url)
    if missing_runs:
        with_moved = f"inputs.{INPUT}=[{', '.join(given)}, NEW_PLACE]"
        without = f"inputs.{INPUT}=[{', '.join(run.result for run in runs.values())}]"
        raise InputError(
            "an earlier run builds on another run, which was not found",
            where=str(draft.place.at("inputs", INPUT)),
            got=", ".join(missing_runs),
            fix=f"if it has moved: --set {shlex.quote(with_moved)}; "
            f"if it is gone: --set {shlex.quote(without)}",
        )
    return list(runs.values())


def _read_run(text: str, draft: RecipeDraft) -> _EarlierRun:
    """Read the earlier run that is named by its folder or as ``RUN:job.signatures``."""
    where = str(draft.place.at("inputs", INPUT))
    match = _RESULT.fullmatch(text)
    url = storage.absolute(match[1] if match else text).rstrip("/")
    if not text or not is_run(url):
        raise InputError(
            "an earlier run was not found",
            where=where,
            expected="the folder of a finished run",
            got=url if text else "an empty path",
            fix=f"--{INPUT} RUN, where RUN is the --run-dir of the earlier run",
        )
    folders = folders_of(url)
    candidates = _list_candidates(url, folders)
    chosen = [run for run in candidates if not match or run.output == f"{match[2]}.{match[3]}"]
    if len(chosen) != 1:
        choices = " or ".join(run.result for run in candidates)
        raise InputError(
            "it is unclear which MinHash signatures of an earlier run to use",
            where=where,
            expected="a run with exactly one job that computes signatures, such as a run of the recipe "
            "documents, dedup or web",
            got=f"{text}, with the jobs {', '.join(folders)}",
            fix=f"instead of the run folder, pass {choices}" if choices else "name another run",
        )
    if not match:
        # Require a finished run. Otherwise new documents might be dropped as duplicates of documents that the
        # run never writes.
        final_output = resolve_run_folder(url, where)
        if folders[final_output.rpartition(":")[2].partition(".")[0]].manifest() is None:
            # This call raises an error with the job's progress.
            InputFinder(True, draft.place).urls(INPUT, final_output)
    return chosen[0]


def _list_candidates(url: str, folders: Mapping[str, JobFolder]) -> list[_EarlierRun]:
    """Return an ``_EarlierRun`` for each job that computed MinHash signatures of a run's own documents.

    If any of these jobs saved its signatures, only such jobs are returned. Otherwise a job counts only if its
    documents are the output of another job, so that the signatures can be computed again.
    """
    jobs = [folder.job for folder in folders.values() if _UNSIGNED_INPUT not in folder.job.inputs.values()]
    runs = [_EarlierRun(url=url, folders=folders, signing=job) for job in jobs if _computes_signatures(job)]
    saved = [run for run in runs if run.has_signatures]
    return saved or [run for run in runs if run.output.partition(".")[0] in folders]


def _computes_signatures(job: Job) -> bool:
    is_gang = job.kind.is_built_in_for("dedup_tables") and {"rows_per_band", "reader"} <= job.config.keys()
    return is_gang or job.kind.role == "minhash"


def _list_tokenizer_jobs(run: _EarlierRun) -> list[JobFolder]:
    folders = run.folders.values()
    return [folder for folder in folders if folder.job.kind.is_built_in_for("tokenizer", "tokenizer_import")]


def _with_licence_headers(draft: RecipeDraft, runs: Sequence[_EarlierRun], signing: str) -> RecipeDraft:
    """Include licence headers in the signatures if all earlier runs did.

    This applies only to shipped recipes, and not if the user has set ``skip_licence_headers``.
    """
    key = "skip_licence_headers"
    if not is_shipped(draft.place.source) or any(key in override for override in draft.overrides):
        return draft
    options = draft.jobs.get(signing, {}).get("config")
    if not isinstance(options, Mapping) or not options.get(key):
        return draft
    if any(_get(run.signing.config, key) for run in runs):
        return draft
    _log.warning(
        "warning: the MinHash signatures of %s include licence headers, so those of this run do too. Short "
        "files with the same header may count as duplicates. To accept that: --set %s=false",
        runs[0].url,
        key,
    )
    return draft.with_job(signing, {**draft.jobs[signing], "config": {**options, key: False}})


def _with_inherited_hashes(draft: RecipeDraft, runs: Sequence[_EarlierRun], signing: str) -> RecipeDraft:
    """Give the job ``signing`` the earlier runs' normalization and bands, unless it sets them itself."""
    options = draft.jobs.get(signing, {}).get("config") or {}
    if signing not in draft.jobs or not isinstance(options, Mapping):
        return draft
    # If only some runs have `exact_words`, follow one without it. `_refuse_other_hashes` then refuses the
    # runs that have it, and says how to repeat them without it.
    config = min((run.signing.config for run in runs), key=lambda config: _get(config, "exact_words"))
    inherited = {key: config[key] for key in INHERITED_HASH_OPTIONS if key in config}
    return draft.with_job(signing, {**draft.jobs[signing], "config": {**inherited, **options}})


def _with_texts(draft: RecipeDraft, runs: Sequence[_EarlierRun], signing: str) -> RecipeDraft:
    """Add the inputs from which the check of duplicates reads what is left of each earlier run."""
    options = draft.jobs.get(signing, {}).get("config") or {}
    if signing not in draft.jobs or not isinstance(options, Mapping) or not options.get("check", True):
        return draft
    paths: dict[str, list[str]] = defaultdict(list)
    for run in runs:
        kept = run.find_kept_result(draft.released_texts)
        if kept:
            paths[KEPT_INPUT].append(kept)
        if run.has_signatures:
            paths[READABLE_INPUT if kept else UNREADABLE_INPUT].append(run.result)
    for name, results in paths.items():
        draft = draft.with_input(name, tuple(results))
    return draft


def _with_hash_bits(draft: RecipeDraft, runs: Sequence[_EarlierRun], signing: str, where: str) -> RecipeDraft:
    """Give the job ``signing`` hash functions as wide as those of the earlier runs.

    A width that the user has set by an override stays, and a later check refuses it if it differs.

    Raises:
        ConfigError: the earlier runs have different widths.
    """
    key = "hash_bits"
    run_by_bits = {_get(run.signing.config, key): run for run in runs}
    if len(run_by_bits) > 1:
        narrow_runs = [run for run in runs if _get(run.signing.config, key) != _DEFAULT_HASH_BITS]
        repairs = (
            f"run the command of {run.url} again with --set jobs.{run.signing.name}.config.{key}="
            f"{_DEFAULT_HASH_BITS}"
            for run in narrow_runs
        )
        raise ConfigError(
            "the earlier runs' MinHash signatures have different widths, so they cannot be compared",
            where=where,
            expected=f"the same {key} in all earlier runs",
            got=", ".join(f"{bits} in {run.url}" for bits, run in sorted(run_by_bits.items())),
            fix="; then ".join(repairs),
        )
    if signing not in draft.jobs or any(key in override for override in draft.overrides):
        return draft
    [earlier_bits] = run_by_bits
    options = draft.jobs[signing].get("config") or {}
    if not isinstance(options, Mapping) or _get(options, key) == earlier_bits:
        return draft
    _log.info("the MinHash signatures use %s: %d, like those of %s", key, earlier_bits, runs[0].url)
    return draft.with_job(signing, {**draft.jobs[signing], "config": {**options, key: earlier_bits}})


def _refuse_other_hashes(
    runs: Sequence[_EarlierRun], signing: str, where: str, flags_by_key: Mapping[str, str], recipe: Recipe
) -> None:
    """Raise ConfigError if an earlier run's signatures were computed with other MinHash settings.

    The job that compares the signatures would report this only hours later.
    """
    new_config = next(
        (job.config for job in recipe.jobs if job.name == signing and _computes_signatures(job)), None
    )
    if new_config is None:
        return
    for run in runs:
        earlier_config = run.signing.config
        differing = [key for key in _HASH_OPTIONS if _get(earlier_config, key) != _get(new_config, key)]
        if (
            differing == ["exact_words"]
            and len({_get(other.signing.config, differing[0]) for other in runs}) > 1
        ):
            raise ConfigError(
                "the earlier runs' MinHash signatures normalize words differently",
                where=where,
                fix=f"run the command of {run.url} again with --set jobs.{run.signing.name}.config."
                f"exact_words={str(_get(new_config, 'exact_words')).lower()}",
            )
        if differing:
            values = {f"jobs.{signing}.config.{key}": _get(earlier_config, key) for key in differing}
            raise ConfigError(
                "an earlier run's MinHash signatures were computed with other settings",
                where=where,
                expected=f"{_describe_options(earlier_config, differing)}, as in {run.url}",
                got=_describe_options(new_config, differing),
                fix=_format_settings(values, flags_by_key),
            )


def _describe_options(config: Mapping[str, Any], keys: Sequence[str]) -> str:
    """Return the values of some MinHash options. A threshold of 0 means that none was given."""
    values = ((key, _get(config, key)) for key in keys)
    return ", ".join(
        "the default threshold" if key == "threshold" and not value else f"{key}: {value}"
        for key, value in values
    )


def _format_settings(values: Mapping[str, Any], flags_by_key: Mapping[str, str]) -> str:
    """Return what to type so that some keys get these values, with the recipe's flags where it has them."""
    settings = []
    omission = ""
    for key, value in values.items():
        if key.endswith(".threshold") and not value:
            omission = f"leave out {flags_by_key.get(key, key)}"
        else:
            settings.append(f"{flags_by_key[key]} {value}" if key in flags_by_key else f"--set {key}={value}")
    return ", and add ".join(filter(None, [omission, " ".join(settings)]))


def _refuse_forgotten_languages(run: _EarlierRun, recipe: Recipe) -> None:
    """Raise ConfigError if a recipe's default would drop languages that an earlier run has kept."""
    new_languages = _list_languages(recipe.jobs)
    earlier_languages = _list_languages(folder.job for folder in run.folders.values())
    if new_languages and earlier_languages - new_languages:
        raise ConfigError(
            f"the earlier run keeps {', '.join(sorted(earlier_languages))}, but by default this run keeps "
            f"only {', '.join(sorted(new_languages))}",
            where=run.url,
            fix=f"name the languages of this run: --language {','.join(sorted(earlier_languages))}, "
            f"or --language {','.join(sorted(new_languages))}",
        )


def _list_languages(jobs: Iterable[Job]) -> set[str]:
    """Return the languages that the blocks ``language`` of some pipelines keep."""
    blocks = (block for job in jobs if job.kind.role == "pipeline" for block in job.config["blocks"])
    return {name for block in blocks if block.get("kind") == "language" for name in block["languages"]}


def _get(options: Mapping[str, Any], key: str) -> Any:
    return options.get(key, _DEFAULT_HASH_BITS if key == "hash_bits" else False)


def _find_crawl(draft: RecipeDraft, job: str, seen: Sequence[str] = ()) -> str:
    """Return the recipe input that a job's documents come from, or "" if they come from several."""
    if draft.role_of(job) == "concatenation":
        return ""
    inputs = draft.inputs_of(job)
    over = (draft.jobs[job].get("sharding") or {}).get("over", "")
    source = str(inputs.get(find_document_input(inputs, draft.jobs[job].get("config") or {}, over), ""))
    parent = source.partition(".")[0]
    if parent in draft.jobs and parent not in seen:  # a cycle is refused later
        return _find_crawl(draft, parent, (*seen, job))
    return source


def _without_read_files(draft: RecipeDraft, source: str, runs: Sequence[_EarlierRun]) -> RecipeDraft:
    """Remove the files that the earlier runs have read from a recipe input, such as a growing folder.

    The input is replaced by a list of its new files. If that is not possible, it stays whole, with a warning.
    """
    versions_by_run = [_list_read_files(run) for run in runs]
    files_by_path = [_list_files(text) for text in paths_of(draft.inputs[source])]
    files = [file for files_of_path in files_by_path for file in files_of_path]
    new_files = [file.url for file in files if not _was_read(file, versions_by_run)]
    if len(new_files) == len(files):
        return draft
    _warn_of_unread_files(runs)
    if not new_files and all(files_by_path):
        raise InputError(
            "the earlier runs have already read all files of this input",
            where=str(draft.place.at("inputs", source)),
            expected="new files",
            got=", ".join(paths_of(draft.inputs[source])),
            fix=f"--set inputs.{source}=NEW_FILES; or remove inputs.{INPUT} to process these files again",
        )
    # Keep the whole input if the new files are too many, if a path has no files, or if repositories would get
    # other names.
    counts = f"{len(files) - len(new_files):,} of {len(files):,}"
    has_repositories = any(split_options(text)[1].unit for text in paths_of(draft.inputs[source]))
    would_rename = has_repositories and _needs_whole_input([file.url for file in files], new_files, runs)
    if len(new_files) > _MAX_NAMED_FILES or not all(files_by_path) or would_rename:
        advice = ", so that repositories keep their names" if would_rename else "; list only the new files"
        _log.warning(
            "warning: inputs.%s: the earlier runs have read %s files. They are read again, and their "
            "documents dropped as duplicates%s",
            source,
            counts,
            advice,
        )
        return draft
    # Replace the input with a list of its new files.
    _log.warning("inputs.%s: %s files are skipped, since the earlier runs have read them", source, counts)
    new_urls = set(new_files)
    option_by_url: dict[str, str] = {}
    if not has_repositories:
        option_by_url = _keep_folders_in_names(
            paths_of(draft.inputs[source]), [file.url for file in files], new_files
        )
    paths = [
        path + option_by_url.get(url, "")
        for text, files_of_text in zip(paths_of(draft.inputs[source]), files_by_path, strict=True)
        for url, path in name_single_files(_make_absolute(text), files_of_text).items()
        if url in new_urls
    ]
    return list_by_repository(draft.with_input(source, tuple(paths)))  # a new checkout stays one entry


def _was_read(file: storage.FileInfo, versions_by_run: Sequence[Mapping[str, str]]) -> bool:
    """Return whether an earlier run has read a file with its present content."""
    return any(
        file.url in versions and is_unchanged(file, versions[file.url]) for versions in versions_by_run
    )


def _keep_folders_in_names(texts: Sequence[str], urls: Sequence[str], new: Sequence[str]) -> dict[str, str]:
    """Return a ``#folders`` option for each new file, so that it keeps its name from the whole input.

    Otherwise ``month=02/part-0.csv`` would be named ``part-0.csv``, and its rows would get last month's ids.
    The result is empty if the names do not change.
    """
    sorted_urls = sorted(map(plain_url, urls))
    locations = (input_url(split_options(text)[0]).rstrip("/") + "/" for text in texts)
    folders = [folder for folder in locations if _has_file_below(folder, sorted_urls)]
    names = short_names([*sorted_urls, *folders])
    if short_names([plain_url(url) for url in new]).items() <= names.items():
        return {}
    return {url: f"#folders={names[plain_url(url)].count('/')}" for url in new}


def _has_file_below(folder: str, sorted_urls: Sequence[str]) -> bool:
    index = bisect.bisect_left(sorted_urls, folder)
    return index < len(sorted_urls) and sorted_urls[index].startswith(folder)


def _with_new_names(draft: RecipeDraft, source: str, runs: Sequence[_EarlierRun]) -> RecipeDraft:
    """Add parent folders to the names of an input's files until they differ from earlier runs' names.

    Document ids contain the file's name, so they then differ too.
    """
    texts = paths_of(draft.inputs[source])
    listed = [_list_files(text) for text in texts]
    options = [split_options(text)[1] for text in texts]
    if not listed or not all(listed) or any(option.unit or option.folders for option in options):
        return draft
    earlier_urls_by_name: dict[str, set[str]] = {}
    for _, piece in list_source_files([folder for run in runs for folder in run.folders.values()]):
        earlier_urls_by_name.setdefault(piece.name, set()).add(plain_url(piece.url))
    original_names = short_names(sorted({plain_url(file.url) for files in listed for file in files}))
    names = original_names
    for _ in range(_MAX_ADDED_FOLDERS):
        # A file that has replaced one at the same path keeps its name, since no folder differs.
        if all(earlier_urls_by_name.get(name, set()) <= {url} for url, name in names.items()):
            break
        # Name each file by one more part of its path.
        names = {url: "/".join(url.split("/")[-name.count("/") - 2 :]) for url, name in names.items()}
    if names == original_names:
        return draft
    depths = [min(names[plain_url(file.url)].count("/") for file in files) for files in listed]
    paths = (f"{text}#folders={depth}" for text, depth in zip(texts, depths, strict=True))
    return draft.with_input(source, tuple(paths))


def _needs_whole_input(urls: Sequence[str], new: Sequence[str], runs: Sequence[_EarlierRun]) -> bool:
    """Return whether repositories keep their earlier names only if the whole input is read.

    A repository without a remote is named by its path in the input, and removals know it by that name.
    Listing only the new repositories may shorten those paths.
    """
    names = short_names(urls)
    if not new or short_names(new).items() <= names.items():
        return False
    readers = (folder for run in runs for folder in run.folders.values() if "reader" in folder.job.config)
    planned = (reader.planned_files(key) for reader in readers if reader.manifest() for key in reader.sources)
    return all(names.get(url, name) == name for files in planned for url, name in files.items())


def _list_files(text: str) -> list[storage.FileInfo]:
    """Return the files of one path of an input. A wrong path has none, and is rejected later."""
    return list_input(_make_absolute(text)) if split_options(text)[0] else []


def _make_absolute(text: str) -> str:
    """Return one path of an input as a URL, with its options."""
    location = split_options(text)[0]
    return input_url(location) + text.removeprefix(location)


def _list_read_files(run: _EarlierRun) -> dict[str, str]:
    """Return the version of each file that a run has read completely, by the file's URL."""
    read: dict[str, str] = {}
    for folder in run.folders.values():
        job = folder.job
        key = find_document_input(job.inputs, job.config, job.sharding.over)
        source = folder.sources.get(key)
        is_reader = "reader" in job.config and source is not None and not source.folder
        if is_reader and not job.sharding.sample and folder.manifest() is not None:
            pieces = (piece for shard in folder.plan() for piece in shard.inputs[key])
            retried = set(_list_retried_names(folder))
            if retried:
                pieces = (piece for piece in pieces if shorten(piece.name) not in retried)
            read |= {piece.url: piece.version for piece in pieces if piece.version}
    return read


def _list_retried_names(folder: JobFolder) -> list[str]:
    """Return the files that a job has skipped for their encoding or permissions, as its report names them."""
    figures = (folder.manifest() or {}).get("figures", [])
    notes = (row[0] for figure in figures if figure["title"] == LOST_FILES_TITLE for row in figure["rows"])
    return [match[1] for note in notes if (match := _RETRIED_FILE.fullmatch(note))]


def _warn_of_unread_files(runs: Sequence[_EarlierRun]) -> None:
    """Warn of the files that count as read although an earlier run has skipped them."""
    for run in runs:
        for folder in run.folders.values():
            num_skipped = int((folder.manifest() or {}).get("counters", {}).get(LOST_FILES_COUNTER, 0))
            num_left = num_skipped - len(_list_retried_names(folder))
            if num_left > 0:
                _log.warning(
                    "warning: %s could not read %s, which this run does not try again unless changed. "
                    "To try them, copy them to a new folder",
                    run.url,
                    counted(num_left, "file"),
                )


def find_document_input(inputs: Mapping[str, str], options: Mapping[str, Any], over: str) -> str:
    """Return the name of the input from which a job reads documents."""
    return str((options.get("reader") or {}).get("input") or over or next(iter(inputs), ""))


def use_earlier_tokenizer(draft: RecipeDraft) -> RecipeDraft:
    """Give the recipe the tokenizer of the runs in the input ``earlier``, unless the user names one.

    Raises:
        InputError: an earlier run is missing or unfinished.
        ConfigError: the earlier runs have different tokenizers.
    """
    unset_inputs = [name for name in replacing_inputs(draft.jobs, draft.inputs) if not draft.inputs[name]]
    runs = _read_runs(_list_given_runs(draft), draft) if unset_inputs else []
    by_checksum: dict[str, str] = {}
    for run in runs:
        for folder in _list_tokenizer_jobs(run):
            result = f"{run.url}:{folder.job.name}.tokenizer"
            by_checksum.setdefault(_read_checksum(folder) or result, result)
    if not by_checksum:
        return draft
    for name in unset_inputs:
        first, *other_tokenizers = by_checksum.values()
        if other_tokenizers:
            raise ConfigError(
                "the earlier runs have different tokenizers",
                where=str(draft.place.at("inputs", INPUT)),
                expected="one tokenizer, so that a training run can read the tokens of all runs",
                got=", ".join(by_checksum.values()),
                fix=f"choose one: --set {shlex.quote(f'inputs.{name}={first}')}",
            )
        draft = _without_repeated_options(draft.with_input(name, first), name, runs)
    return draft


def _without_repeated_options(draft: RecipeDraft, job: str, runs: Sequence[_EarlierRun]) -> RecipeDraft:
    """Drop overrides such as ``--vocab-size`` if the earlier tokenizer was trained with the same values.

    They would otherwise be rejected, since no tokenizer is trained.
    """
    configs = [folder.job.config for run in runs for folder in _list_tokenizer_jobs(run)]
    trained_with = [(("config", *keys), value) for config in configs for keys, value in flatten(config, ())]
    repeated = [
        override
        for keys, override in find_job_overrides(draft, job)
        if (keys, override.value) in trained_with
    ]
    return replace(draft, overrides=tuple(item for item in draft.overrides if item not in repeated))


def _read_checksum(folder: JobFolder) -> str:
    """Return the SHA-256 of a job's ``tokenizer.json``, or "" while the job is not complete."""
    manifest = folder.manifest() or {"outputs": []}
    return next(
        (output["sha256"] for output in manifest["outputs"] if output["name"].endswith("/tokenizer.json")), ""
    )
