"""The search of a run, which changes nothing.

    rules over all documents ──► hits ──► their keys, until none is new ──► token shards ──► records and logs

The first pass notes on local disk which keys the documents of each file answer to, so later passes read only
the files that have a copy. Memory grows with the hits and the number of files, not with the documents.
"""

import contextlib
import functools
import os
import tempfile
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace

import numpy as np
import zstandard
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.document import Document
from tokenmill.data.removal.earlier import EarlierDuplicates, find_earlier_duplicates
from tokenmill.data.removal.excerpts import Traces
from tokenmill.data.removal.exports import list_exported
from tokenmill.data.removal.files import RunFile, RunFiles, path_in_run
from tokenmill.data.removal.hits import DocumentHit, Grams, Matcher, hash_key, list_answered_keys, list_wholes
from tokenmill.data.removal.ledgers import read_ledger_file
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.rows import read_any_rows, read_rows
from tokenmill.data.removal.rules import Rules, find_url, list_strings
from tokenmill.data.removal.shards import TokenJob, TokenSearch
from tokenmill.data.removal.workers import Workers
from tokenmill.data.selection.copies import original_id
from tokenmill.errors import FormatError, TokenmillError
from tokenmill.run_folder.files.paths import is_job, parse_job_path, split_job_url
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

LoadTokenizer = Callable[[str, str], Tokenizer]
"""Takes the URL of a job's folder and a tokenizer's digest, which is empty if it is unknown."""
ReadExamples = Callable[[str, Callable[[str], Tokenizer]], Iterator[tuple[Document, int]]]
"""Decodes a file of examples and counts their tokens, given a loader of tokenizers; its header is first."""


@dataclass(kw_only=True)
class _FileResult:
    """The hits in one file, and the counts of ``ScanResult.gaps``."""

    hits: list[DocumentHit] = field(default_factory=list)
    gaps: Counter[str] = field(default_factory=Counter)


@dataclass(kw_only=True)
class ScanResult:
    """The result of a scan."""

    files: RunFiles
    rules: Rules
    earlier: EarlierDuplicates = field(default_factory=EarlierDuplicates)
    hits: dict[str, dict[int, DocumentHit]] = field(default_factory=dict)
    """By path and position."""
    survivors: list[DocumentHit] = field(default_factory=list)
    """Kept documents of which a hit is a dropped duplicate."""
    unreadable: list[str] = field(default_factory=list)
    """Paths of files that are damaged, and that no commit record names."""
    excerpts: list[str] = field(default_factory=list)
    """Paths of records and logs with excerpts."""
    quoting: list[str] = field(default_factory=list)
    """Paths of other text files with excerpts, which are never changed."""
    gaps: dict[str, Counter[str]] = field(default_factory=dict)
    """By path, the documents without a ``URL`` or an ``id`` to match, and the ``other`` rows."""

    def list_hits(self) -> list[DocumentHit]:
        """Return all hits, file by file."""
        return [hit for found in self.hits.values() for hit in found.values()]

    def group_hits(self) -> list[list[DocumentHit]]:
        """Return the hits of each document, with those of its parts and copies."""
        hits = self.list_hits()
        names = {(original_id(hit.id), hit.url) for hit in hits}
        groups: dict[object, list[DocumentHit]] = {}
        by_text: dict[int, object] = {}
        for hit in sorted(hits, key=lambda hit: not hit.id):
            wholes = [whole for whole in list_wholes(hit.id) if (whole, hit.url) in names]
            name: object = (wholes[-1] if wholes else original_id(hit.id), hit.url)
            first = by_text.setdefault(hit.text_key, name if hit.id else hit.text_key)
            groups.setdefault(name if hit.id else first, []).append(hit)
        return list(groups.values())

    def check_intact(self, workers: Workers) -> None:
        """Raise FormatError if a file with hits is damaged."""
        for _ in workers.map(check_intact, [self.files.files[path] for path in self.hits], "checking"):
            pass


def check_intact(file: RunFile) -> None:
    """Refuse a damaged file, which a new checksum would hide from ``verify``."""
    if file.sha256 and (sha256 := storage.sha256_of(file.url)) != file.sha256:
        raise FormatError(
            "a file has changed since it was committed",
            where=file.url,
            expected=f"checksum {file.sha256[:10]}…",
            got=f"{sha256[:10]}…",
            fix="tokenmill verify RUN --repair; then this command again",
        )


def scan_run(
    run_url: str,
    request: Request,
    load_tokenizer: LoadTokenizer,
    read_examples: ReadExamples,
    workers: Workers,
) -> ScanResult:
    """Search all files of a run.

    Raises:
        InputError: the folder is not a run.
        FormatError: a committed file is damaged.
    """
    rules = request.build_rules()
    findings = ScanResult(files=RunFiles(run_url), rules=rules)
    findings.earlier = find_earlier_duplicates(findings.files, request)
    matcher = Matcher(rules=rules, duplicates=findings.earlier.signed)
    rows, tokens = findings.files.list_files("rows"), findings.files.list_files("tokens")
    jobs = {
        name: describe_job(findings.files, name, load_tokenizer) for name in {each.job for each in tokens}
    }

    def run(work: Callable[[RunFile], _FileResult], files: list[RunFile], label: str) -> list[int]:
        readable = [file for file in files if file.path not in findings.unreadable]
        return _add_hits(findings, matcher, workers.map(functools.partial(_guard, work), readable, label))

    unsearched = {name for name in jobs if not _has_searched_input(findings.files, name)}
    with tempfile.TemporaryDirectory(prefix="tokenmill-remove-") as folder:
        new = run(functools.partial(_match_rules, matcher, folder), rows, "searching documents")
        if rules.reads_text:
            files = [file for file in tokens if file.job in unsearched]
            new += run(_SearchTokens(jobs, matcher, by_text=True), files, "decoding tokens")
        while new:
            keys = np.array(new, np.uint64)
            files = [file for file in rows if _answers_to(folder, file, keys)]
            new = run(functools.partial(_match_keys, matcher), files, "searching copies")
    pairs = [file for file in tokens if file.path.endswith(".idx")]  # their hits lead to those in imports
    run(_SearchTokens(jobs, matcher, by_text=False), pairs, "searching exports")
    run(_SearchTokens(jobs, matcher, by_text=False, counted=unsearched), tokens, "searching tokens")
    search = functools.partial(_match_examples, matcher, read_examples, load_tokenizer)
    run(search, findings.files.list_files("examples"), "decoding examples")
    findings.quoting += [path for path, gaps in findings.gaps.items() if gaps["header"]]
    # Such as the details of an evaluation, or chats.
    others = [findings.files.files[path] for path, gaps in findings.gaps.items() if gaps["other"]]
    findings.survivors = [
        hit for hit in findings.survivors if hit.position not in findings.hits.get(hit.path, ())
    ]
    _find_excerpts(findings, [*findings.files.list_files("ledger", "log", "text"), *others], workers)
    return findings


def _find_excerpts(findings: ScanResult, files: list[RunFile], workers: Workers) -> None:
    has_trace = functools.partial(_has_trace, Traces(findings.rules, findings.list_hits()))
    for file, is_found in workers.map(has_trace, files, "searching records and logs"):
        if is_found:
            (findings.excerpts if file.kind in ("ledger", "log") else findings.quoting).append(file.path)


def _add_hits(
    findings: ScanResult, matcher: Matcher, results: Iterable[tuple[RunFile, _FileResult | None]]
) -> list[int]:
    """Note the hits of some files; return the keys that are new."""
    new = []
    grams: dict[tuple[int, bool], Grams] = {}  # most stages of a document have the same text
    for file, result in results:
        if result is None:
            findings.unreadable.append(file.path)
            continue
        if result.gaps.total():
            findings.gaps[file.path] = result.gaps
        for found in result.hits:
            hit = replace(found, grams=grams.setdefault((found.text_key, not found.url), found.grams))
            if not hit.is_removed:
                findings.survivors.append(hit)
            elif findings.hits.setdefault(hit.path, {}).setdefault(hit.position, hit) is hit:
                new += matcher.announce(hit)
    return new


def _guard(work: Callable[[RunFile], _FileResult], file: RunFile) -> _FileResult | None:
    """Return the hits in a file; None for a damaged one that is no job's result."""
    try:
        return work(file)
    except (FormatError, ValueError, EOFError, OSError, zlib.error, zstandard.ZstdError) as error:
        if isinstance(error, OSError) and error.errno:  # the storage has failed, and the file may be intact
            raise
        if not file.name:
            return None
        fix = "tokenmill verify RUN --repair; then this command again"
        raise FormatError("a file cannot be searched", where=file.url, got=str(error), fix=fix) from error


def _locate_keys(folder: str, file: RunFile) -> str:
    return os.path.join(folder, f"{hash_key(file.path):016x}")


def _match_rules(matcher: Matcher, folder: str, file: RunFile) -> _FileResult:
    result = _FileResult()
    rows = read_any_rows(file.url, takes_all=file.has_tuning_rows, skips_tables=file.content == "numbers")
    with open(_locate_keys(folder, file), "wb") as keys:
        for row in rows:
            if isinstance(row, Document):
                array("Q", list_answered_keys(row, file.job)).tofile(keys)
                _match_document(matcher, row, file, result)
            elif any(list_strings(row)):
                result.gaps["other"] += 1
    return result


def _match_document(matcher: Matcher, document: Document, file: RunFile, result: _FileResult) -> None:
    if hit := matcher.match_rules(document, file.path, file.job):
        result.hits.append(hit)
    else:
        result.gaps["URL"] += matcher.rules.reads_url and not find_url(document)
        result.gaps["id"] += matcher.rules.reads_id and not document.id


def _match_examples(
    matcher: Matcher, read_examples: ReadExamples, load_tokenizer: LoadTokenizer, file: RunFile
) -> _FileResult:
    result = _FileResult()
    place = parse_job_path(file.url)
    assert place is not None
    lengths = []
    for document, num_tokens in read_examples(file.url, functools.partial(load_tokenizer, place.job_url)):
        lengths.append(num_tokens)
        if document.position:
            _match_document(matcher, document, file, result)
        elif matcher.rules.match(document):
            result.gaps["header"] = 1
    result.hits = [replace(hit, num_tokens=lengths[hit.position]) for hit in result.hits]
    return result


def _answers_to(folder: str, file: RunFile, keys: NDArray[np.uint64]) -> bool:
    return bool(np.isin(np.fromfile(_locate_keys(folder, file), np.uint64), keys).any())


def _match_keys(matcher: Matcher, file: RunFile) -> _FileResult:
    rows = read_rows(file.url, takes_all=file.has_tuning_rows)
    return _FileResult(hits=[hit for each in rows if (hit := matcher.match_keys(each, file.path, file.job))])


@dataclass
class _SearchTokens:
    """Searches files of tokens, and keeps what it has learned about the last job."""

    jobs: Mapping[str, TokenJob]
    matcher: Matcher
    by_text: bool
    counted: Set[str] = frozenset()
    """The jobs whose documents the run lacks, so that only the tokens can have their URLs."""
    _last: dict[str, TokenSearch] = field(default_factory=dict)

    def __call__(self, file: RunFile) -> _FileResult:
        if file.job not in self._last:
            self._last = {file.job: TokenSearch(self.jobs[file.job], self.matcher)}
        search = self._last[file.job]
        result = _FileResult(hits=search.search(file.url, file.path, by_text=self.by_text))
        if not self.by_text:
            result.gaps.update(search.count_gaps(file.url, lacks_input=file.job in self.counted))
        return result


def _list_inputs(files: RunFiles, job: str) -> Iterator[tuple[Piece, RunFile | None]]:
    """Yield the files that a job turns into tokens, each with the file of this run that it is, if any."""
    folder = files.jobs[job]
    tokenizer = folder.job.config.get("tokenizer_input", "tokenizer")
    for key in files.read_planned(job).keys() - {tokenizer}:
        parent = split_job_url(folder.sources[key].folder).folder_name
        for index, (url, name) in enumerate(folder.planned_files(key).items()):
            # A file that was released and computed again has another path than the plan says.
            own = files.files.get(path_in_run(url), files.outputs.get((parent, name))) if parent else None
            piece = Piece(
                url=own.url if own else url, name=name, file_index=index, start=0, end=0, num_bytes=0
            )
            yield piece, own


def select_unseen_wholes(files: RunFiles, ids: Set[str]) -> set[str]:
    """Return those ids that may be of split documents which are released, or were never stored in the run."""
    own = {folder.url: name for name, folder in files.jobs.items()}
    unseen = set(ids)
    has_parts = False
    try:
        for folder in (*files.jobs.values(), *list_ancestors(files.jobs.values())):
            if not is_job(folder.url) or folder.num_shards() is None:
                continue
            for name in folder.sources:  # a row without an id is called FILE/OFFSET, and is no part
                unseen.difference_update(folder.planned_files(name).values())
            blocks = folder.job.config.get("blocks", ()) if folder.job.kind.role == "pipeline" else ()
            if any(block.get("kind") == "split" for block in blocks):
                has_parts |= folder.url not in own or not _has_searched_input(files, own[folder.url])
    except (TokenmillError, OSError, LookupError, TypeError, ValueError):
        # An earlier run that cannot be read may have split them.
        return unseen
    return unseen if has_parts else set()


def _has_searched_input(files: RunFiles, job: str) -> bool:
    """Return whether all texts in a job's tokens are also in other files of the run."""
    if not job:
        return False
    kind = files.jobs[job].job.kind
    if not kind.is_built_in or kind.stage not in ("data", "tokens"):
        return False
    inputs = [own for _, own in _list_inputs(files, job)]
    return bool(inputs) and all(inputs)


def describe_job(files: RunFiles, job: str, load_tokenizer: LoadTokenizer) -> TokenJob:
    """Return what the search and the rewriting of a job's tokens need."""
    own = [file for file in files.list_files("tokens") if file.job == job]
    has_indexes = bool(job) and any(file.path.endswith(".textindex") for file in own)
    documents = {piece.name: piece for piece, _ in _list_inputs(files, job)} if has_indexes else {}
    return TokenJob(
        name=job,
        shard_urls=[file.url for file in own if file.path.endswith(".tokens") and _is_whole_shard(file)]
        + (list_exported(files.jobs[job]) if job else []),
        documents=documents,
        load_tokenizer=functools.partial(load_tokenizer, files.jobs[job].url if job else ""),
    )


def _is_whole_shard(file: RunFile) -> bool:
    with contextlib.suppress(FormatError):
        return bool(file.name or TokenShard(file.url).has_provenance)
    return False


def _has_trace(traces: Traces, file: RunFile) -> bool:
    if file.kind == "rows":
        texts = (text for row in read_any_rows(file.url) for text in list_strings(row))
        return any(
            traces.is_quoted(text) for text in texts if " " in text or not text.isascii() or "@" in text
        )
    if file.kind == "text":
        return traces.is_in_text(file.url)
    if file.kind == "log":
        data = storage.read_bytes(file.url)
        return traces.purge_log(file.path, data) != data
    figures = [record.get("figures", []) for record in read_ledger_file(file.url)]
    return any(traces.purge_figures(each) != each for each in figures)
