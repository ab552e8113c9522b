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
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

import numpy as np
import zstandard
from numpy.typing import NDArray

from tokenmill import storage
from tokenmill.data.removal.earlier import EarlierDuplicates, find_earlier_duplicates
from tokenmill.data.removal.excerpts import Traces
from tokenmill.data.removal.files import RunFile, RunFiles, path_in_run
from tokenmill.data.removal.hits import DocumentHit, Grams, Matcher, hash_key, list_answered_keys, list_wholes
from tokenmill.data.removal.ledgers import read_ledger_file
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.rows import read_rows
from tokenmill.data.removal.rules import Rules
from tokenmill.data.removal.shards import TokenJob, TokenSearch
from tokenmill.data.removal.workers import Workers
from tokenmill.data.selection.copies import original_id
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

LoadTokenizer = Callable[[str, str], Tokenizer]
"""Takes the URL of a job's folder and a tokenizer's digest, which is empty if it is unknown."""
_COPYING_ENTRIES = ("tokenmill.data.", "tokenmill.tokens.")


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


def scan_run(run_url: str, request: Request, load_tokenizer: LoadTokenizer, workers: Workers) -> ScanResult:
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

    def run(work: Callable[[RunFile], list[DocumentHit]], files: list[RunFile], label: str) -> list[int]:
        readable = [file for file in files if file.path not in findings.unreadable]
        return _add_hits(findings, matcher, workers.map(functools.partial(_guard, work), readable, label))

    with tempfile.TemporaryDirectory(prefix="tokenmill-remove-") as folder:
        new = run(functools.partial(_match_rules, matcher, folder), rows, "searching documents")
        if rules.reads_text:
            unsearched = {name for name in jobs if not _has_searched_input(findings.files, name)}
            files = [file for file in tokens if file.job in unsearched]
            new += run(_SearchTokens(jobs, matcher, by_text=True), files, "decoding tokens")
        while new:
            keys = np.array(new, np.uint64)
            files = [file for file in rows if _answers_to(folder, file, keys)]
            new = run(functools.partial(_match_keys, matcher), files, "searching copies")
        # Such as the details of an evaluation, or chats.
        others = [
            f for f in rows if f.path.endswith(".jsonl") and not os.path.getsize(_locate_keys(folder, f))
        ]
    run(_SearchTokens(jobs, matcher, by_text=False), tokens, "searching tokens")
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
    findings: ScanResult, matcher: Matcher, results: Iterable[tuple[RunFile, list[DocumentHit] | None]]
) -> list[int]:
    """Note the hits of some files; return the keys that are new."""
    new = []
    grams: dict[tuple[int, bool], Grams] = {}  # most stages of a document have the same text
    for file, hits in results:
        if hits is None:
            findings.unreadable.append(file.path)
        for found in hits or ():
            hit = replace(found, grams=grams.setdefault((found.text_key, not found.url), found.grams))
            if not hit.is_removed:
                findings.survivors.append(hit)
            elif findings.hits.setdefault(hit.path, {}).setdefault(hit.position, hit) is hit:
                new += matcher.announce(hit)
    return new


def _guard(work: Callable[[RunFile], list[DocumentHit]], file: RunFile) -> list[DocumentHit] | None:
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


def _match_rules(matcher: Matcher, folder: str, file: RunFile) -> list[DocumentHit]:
    hits = []
    with open(_locate_keys(folder, file), "wb") as keys:
        for document in read_rows(file.url):
            array("Q", list_answered_keys(document, file.job)).tofile(keys)
            if hit := matcher.match_rules(document, file.path, file.job):
                hits.append(hit)
    return hits


def _answers_to(folder: str, file: RunFile, keys: NDArray[np.uint64]) -> bool:
    return bool(np.isin(np.fromfile(_locate_keys(folder, file), np.uint64), keys).any())


def _match_keys(matcher: Matcher, file: RunFile) -> list[DocumentHit]:
    return [hit for each in read_rows(file.url) if (hit := matcher.match_keys(each, file.path, file.job))]


@dataclass
class _SearchTokens:
    """Searches files of tokens, and keeps what it has learned about the last job."""

    jobs: Mapping[str, TokenJob]
    matcher: Matcher
    by_text: bool
    _last: dict[str, TokenSearch] = field(default_factory=dict)

    def __call__(self, file: RunFile) -> list[DocumentHit]:
        if file.job not in self._last:
            self._last = {file.job: TokenSearch(self.jobs[file.job], self.matcher)}
        return self._last[file.job].search(file.url, file.path, by_text=self.by_text)


def _list_inputs(files: RunFiles, job: str) -> Iterator[tuple[Piece, RunFile | None]]:
    """Yield the files that a job turns into tokens, each with the file of this run that it is, if any."""
    folder = files.jobs[job]
    tokenizer = folder.job.config.get("tokenizer_input", "tokenizer")
    for key in files.read_planned(job).keys() - {tokenizer}:
        parent = folder.sources[key].folder.rpartition("/")[2]
        for index, (url, name) in enumerate(folder.planned_files(key).items()):
            # A file that was released and computed again has another path than the plan says.
            own = files.files.get(path_in_run(url), files.outputs.get((parent, name))) if parent else None
            piece = Piece(
                url=own.url if own else url, name=name, file_index=index, start=0, end=0, num_bytes=0
            )
            yield piece, own


def _has_searched_input(files: RunFiles, job: str) -> bool:
    """Return whether all texts in a job's tokens are also in other files of the run."""
    if not job or not files.jobs[job].job.entry.startswith(_COPYING_ENTRIES):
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
        shard_urls=[file.url for file in own if file.path.endswith(".tokens") and _is_whole_shard(file)],
        documents=documents,
        load_tokenizer=functools.partial(load_tokenizer, files.jobs[job].url if job else ""),
    )


def _is_whole_shard(file: RunFile) -> bool:
    with contextlib.suppress(FormatError):
        return bool(file.name or TokenShard(file.url).has_provenance)
    return False


def _has_trace(traces: Traces, file: RunFile) -> bool:
    if file.kind in ("text", "rows"):
        return traces.is_in_text(file.url)
    if file.kind == "log":
        data = storage.read_bytes(file.url)
        return traces.purge_log(file.path, data) != data
    figures = [record.get("figures", []) for record in read_ledger_file(file.url)]
    return any(traces.purge_figures(each) != each for each in figures)
