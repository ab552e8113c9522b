"""Search a run for everything that a removal request matches, without changing any file.

``api.removal.running`` calls ``scan_run``, shows the result to the user, and then passes it to ``journal``.
The scan is a sequence of steps, each of which can run as a sharded job (see ``operations.passes``):

    rules over all documents ──► hits ──► their keys, until none is new ──► token shards ──► records and logs

A hit is a matching document in one file. Its *keys* are hashes of its id, URL, text or cluster, which lead to
its other copies (see ``hits``). The first step stores the keys by which the documents of each file can be
found, so that later steps read only the files that contain a copy. Memory use grows with the number of hits
and files, not with the number of documents.
"""

import contextlib
import functools
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Set
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
import zstandard

from tokenmill import storage
from tokenmill.data.copy_ids import original_id
from tokenmill.data.document import Document
from tokenmill.data.pseudonyms import replace_all_parts
from tokenmill.data.removal.earlier import EarlierDuplicates, find_earlier_duplicates, measure_comparisons
from tokenmill.data.removal.excerpts import Traces, describe_traces
from tokenmill.data.removal.exports import ExportSources
from tokenmill.data.removal.files import RunFile, RunFiles, path_in_run
from tokenmill.data.removal.hits import (
    DocumentHit,
    Grams,
    Matcher,
    list_answered_keys,
    list_wholes,
    separate_namesakes,
)
from tokenmill.data.removal.ledgers import read_ledger_file
from tokenmill.data.removal.request import Request
from tokenmill.data.removal.rows import read_any_rows, read_rows
from tokenmill.data.removal.shards import TokenJob, TokenSearch, list_named_rows
from tokenmill.data.removal_rules.rules import Rules, find_url, list_strings
from tokenmill.errors import FormatError, InputError, TokenmillError
from tokenmill.operations.passes.steps import Step, StepItem, StepLoad, StepPart, StepRunner, pass_step
from tokenmill.run_folder.files.paths import is_job, parse_job_path, split_job_url
from tokenmill.run_folder.jobs.job import Piece
from tokenmill.run_folder.lineage import list_ancestors
from tokenmill.tokens.shards import TokenShard
from tokenmill.tokens.tokenizer import Tokenizer

LoadTokenizer = Callable[[str, str], Tokenizer]
"""Loads a tokenizer, given the URL of a job folder and the tokenizer's digest (empty if unknown)."""
ReadExamples = Callable[[str, Callable[[str], Tokenizer]], Iterator[tuple[Document, int]]]
"""Decodes a file of examples, given its URL and a function that loads tokenizers.

It yields the file's header first, and then each example as a document with its token count.
"""


KEYS_SHARE = 0.02
"""Estimated size of the stored keys, as a fraction of the stored size of the documents."""
_DECODING_FACTOR = 50
"""Decoding tokens takes about this many times as long as searching their provenance."""
_INDEXED_FACTOR = 100
"""Estimated bytes of documents or tokens that one byte of a text index or an .idx file refers to."""


class Decoders(NamedTuple):
    """The scan's steps that need tokenizers. The caller supplies them, because a higher layer finds those."""

    decode: Step
    """The step that calls ``search_tokens`` to match patterns and texts against decoded tokens."""
    tokens: Step
    """The step that calls ``search_tokens`` to match ids, URLs and keys."""
    examples: Step
    """The step that calls ``search_examples``."""
    tokenizer: str
    """The tokenizer file that the user gave. The steps get it as ``tokenizer`` in their shared value."""


@dataclass(kw_only=True)
class _FileResult:
    """The result of searching one file: its matching documents, and counts of what could not be matched."""

    hits: list[DocumentHit] = field(default_factory=list)
    gaps: Counter[str] = field(default_factory=Counter)
    more: Any = None
    """Data for a later step.

    ``run_rules`` puts the reference and size of the file's stored keys here, ``run_names`` the rows that may
    be hits, and ``search_tokens`` whether the file has a document without an id.
    """


@dataclass(kw_only=True)
class ScanResult:
    """Everything that the scan of a run has found."""

    files: RunFiles
    matcher: Matcher
    earlier: EarlierDuplicates = field(default_factory=EarlierDuplicates)
    hits: dict[str, dict[int, DocumentHit]] = field(default_factory=dict)
    """The documents to remove, by the path of their file and then by their position in it."""
    survivors: list[DocumentHit] = field(default_factory=list)
    """Documents that deduplication kept in place of a hit. They are reported, but not removed."""
    unreadable: list[str] = field(default_factory=list)
    """Paths of damaged files that are in no commit record."""
    excerpts: list[str] = field(default_factory=list)
    """Paths of the records and logs that quote or name a removed document."""
    quoting: list[str] = field(default_factory=list)
    """Paths of other files that quote a removed document. The removal does not change them."""
    gaps: dict[str, Counter[str]] = field(default_factory=dict)
    """For each path, counts of what the scan could not match.

    The keys ``URL`` and ``id`` count documents that lack that field, and ``other`` counts rows that are not
    documents. ``header`` is 1 if the header of a file of examples matches the request.
    """

    @property
    def rules(self) -> Rules:
        """The rules of the request."""
        return self.matcher.rules

    def list_hits(self) -> list[DocumentHit]:
        """Return all hits, file by file."""
        return [hit for found in self.hits.values() for hit in found.values()]

    def group_hits(self) -> list[list[DocumentHit]]:
        """Group the hits by document, so that each group holds one document's parts and copies."""
        hits = self.list_hits()
        hit_names = {_name_copies(original_id(hit.id), hit.url) for hit in hits}
        groups: dict[object, list[DocumentHit]] = {}
        group_key_by_text: dict[int, object] = {}
        # Handle the hits with an id first, so that a hit without one can join the group with the same text.
        for hit in sorted(hits, key=lambda hit: not hit.id):
            if hit.id:
                # A part joins the outermost document that it was cut from, if that document is a hit too.
                names = (_name_copies(name, hit.url) for name in (original_id(hit.id), *list_wholes(hit.id)))
                group_key: object = [name for name in names if name in hit_names][-1]
                group_key_by_text.setdefault(hit.text_key, group_key)
            else:
                group_key = group_key_by_text.setdefault(hit.text_key, hit.text_key)
            groups.setdefault(group_key, []).append(hit)

        # Without a URL, different documents may share an id. Separate them by their texts.
        documents = []
        for group in groups.values():
            documents += separate_namesakes(group) if self._has_namesakes(group) else [group]
        return documents

    def _has_namesakes(self, hits: Iterable[DocumentHit]) -> bool:
        """Return whether one job has written different texts under the same id, all without a URL."""
        text_key_by_id: dict[tuple[str, str], int] = {}
        for hit in hits:
            file = self.files.files[hit.path]
            is_committed_documents_file = file.content == "documents" and bool(file.name)
            if not is_committed_documents_file or hit.url:
                continue
            first_text_key = text_key_by_id.setdefault((file.job, hit.id), hit.text_key)
            if first_text_key != hit.text_key:
                return True
        return False

    def check_intact(self, runner: StepRunner) -> None:
        """Raise ``FormatError`` if any file with hits no longer matches its committed checksum."""
        list(runner.run(run_check, None, [self.files.files[path].to_item() for path in self.hits]))


def _name_copies(document_id: str, url: str) -> tuple[str, str]:
    """Return a name that a document's copies share, although the block ``pii`` may have changed some."""
    return replace_all_parts(document_id), replace_all_parts(url)


@pass_step("check", seconds_per_gb=2)
def run_check(part: StepPart) -> Iterable[None]:
    """Check each file against its committed checksum, and raise ``FormatError`` if one differs."""
    for (file,) in part.items:
        check_intact(RunFile(**file))
    return ()


def check_intact(file: RunFile) -> None:
    """Raise ``FormatError`` if a file no longer matches its committed checksum.

    Rewriting such a file would give it a new checksum, and so hide the damage from ``tokenmill verify``.
    """
    if not file.sha256:
        return
    sha256 = storage.sha256_of(file.url)
    if sha256 != file.sha256:
        raise FormatError(
            "a file has changed since it was committed",
            where=file.url,
            expected=f"checksum {file.sha256[:10]}…",
            got=f"{sha256[:10]}…",
            fix="tokenmill verify RUN --repair, then run this command again",
        )


def scan_run(run_url: str, request: Request, decoders: Decoders, runner: StepRunner) -> ScanResult:
    """Search all files of a run for the documents that a request matches, and for their traces.

    Raises:
        InputError: the folder is not a run.
        FormatError: a committed file is damaged.
    """
    files = RunFiles(run_url)
    earlier = find_earlier_duplicates(files, request, runner)
    matcher = Matcher(entries=request.list_rules(), duplicates=earlier.signed)
    findings = ScanResult(files=files, matcher=matcher, earlier=earlier)

    # Find the hits in documents, in tokenized files and in fine-tuning examples.
    scan = _Scan(findings, decoders, runner)
    scan.search_documents()
    scan.search_tokens()
    scan.run(decoders.examples, [file.to_item() for file in files.list_files("examples")])
    findings.quoting += [path for path, gaps in findings.gaps.items() if gaps["header"]]
    # A document that deduplication kept is not reported separately if it is a hit itself.
    findings.survivors = [
        hit for hit in findings.survivors if hit.position not in findings.hits.get(hit.path, ())
    ]

    # Find the other files that quote or name a hit. Rows that are not documents, such as evaluation details
    # or chats, may quote one too.
    files_with_other_rows = [files.files[path] for path, gaps in findings.gaps.items() if gaps["other"]]
    quotable = [*files.list_files("ledger", "log", "text"), *files_with_other_rows]
    traces = describe_traces(matcher.entries, findings.list_hits())
    for path in runner.run(run_excerpts, traces, [file.to_item() for file in quotable]):
        if files.files[path].kind in ("ledger", "log"):
            findings.excerpts.append(path)
        else:
            findings.quoting.append(path)
    return findings


def measure_scan(files: RunFiles, request: Request, decoders: Decoders) -> Iterator[StepLoad]:
    """Yield the amount of work of each scan step whose input is known before there are any hits."""
    row_file_sizes = [file.num_bytes for file in files.list_files("rows")]
    token_files = files.list_files("tokens")
    jobs_to_decode = _list_unsearched(files) if Rules(**request.list_rules()).reads_text else []
    yield from measure_comparisons(files)
    yield StepLoad.of(run_rules, row_file_sizes)
    yield StepLoad.of(decoders.decode, (file.num_bytes for file in token_files if file.job in jobs_to_decode))
    yield StepLoad.of(run_keys, (KEYS_SHARE * size for size in row_file_sizes))
    yield StepLoad.of(run_names, (file.num_bytes for file in token_files if _may_host(files, file)))
    yield StepLoad.of(decoders.tokens, (item.num_bytes for item in _list_token_items(files)))
    yield StepLoad.of(decoders.examples, (file.num_bytes for file in files.list_files("examples")))
    yield StepLoad.of(run_excerpts, (file.num_bytes for file in files.list_files("ledger", "log", "text")))


class _Scan:
    """Runs the steps that find matching documents. Each step sees the keys of the hits before it."""

    def __init__(self, findings: ScanResult, decoders: Decoders, runner: StepRunner) -> None:
        self._findings = findings
        self._decoders = decoders
        self._runner = runner
        self._tokens = findings.files.list_files("tokens")
        job_names = sorted({file.job for file in self._tokens})
        self._jobs = {name: describe_job(findings.files, name) for name in job_names}
        self._unsearched = _list_unsearched(findings.files)
        """The jobs with tokenized files whose input documents the scan cannot search."""
        self._new_keys: set[int] = set()
        """The keys that have not been searched for yet, without the keys of texts."""
        self._has_news = False
        """Whether any new key has been announced. Unlike ``_new_keys``, this includes text keys."""
        # Hits with the same text share one array of n-grams, since most stages of a document are equal.
        self._grams: dict[tuple[int, bool], Grams] = {}

    def search_documents(self) -> None:
        """Find the documents that the rules match, and then their copies."""
        files = self._findings.files
        stored_keys = self.run(run_rules, [file.to_item() for file in files.list_files("rows")])
        # If a job's input documents are not in the run, a text can only be found by decoding its tokens.
        if self._findings.rules.reads_text:
            token_items = [file.to_item() for file in self._tokens if file.job in self._unsearched]
            self.run(self._decoders.decode, token_items, jobs=self._describe_jobs(), counted={})

        key_items = [
            StepItem([path, reference], size) for path, (reference, size) in stored_keys.items() if size
        ]
        # Each copy that is found may announce further keys, so repeat until a round adds none.
        while new_keys := sorted(self._new_keys):
            self._new_keys.clear()
            paths_with_copies = self._runner.run(run_keys, new_keys, key_items)
            self.run(run_copies, [files.files[path].to_item() for path in paths_with_copies])

    def search_tokens(self) -> None:
        """Find the hits in tokenized files, repeating until no new key appears.

        A hit whose source document was deleted to save space may still lead to a copy in another tokenized
        file.
        """
        host_urls = {url for job in self._jobs.values() for url in job.hosts.values()}
        all_items = list(_list_token_items(self._findings.files))
        # The jobs whose gaps are counted, each with whether its input documents are missing from the run.
        # Only the tokens of such a job can supply URLs, so its documents without one count as gaps.
        jobs_to_count = {name: name in self._unsearched for name in self._jobs}
        has_document_without_id: dict[str, bool] = {}  # by the path of each searched file
        self._has_news = True
        while self._has_news:
            # Text keys match only documents without an id. If no other key is new after the first round,
            # search only the files that have such documents.
            searches_all = bool(jobs_to_count or self._new_keys)
            self._has_news = False
            self._new_keys.clear()

            # Look up the possible hits in the provenance tables that merged shards host.
            host_items = [file.to_item() for file in self._tokens if searches_all and file.url in host_urls]
            for path, rows_by_table in self.run(run_names, host_items).items():
                job_name = self._findings.files.files[path].job
                self._jobs[job_name].named.update(rows_by_table)

            # Search the tokenized files themselves.
            items = [
                item for item in all_items if searches_all or has_document_without_id.get(_find_path(item))
            ]
            has_document_without_id |= self.run(
                self._decoders.tokens, items, jobs=self._describe_jobs(), counted=jobs_to_count
            )
            jobs_to_count = {}  # count the gaps only in the first round, since new keys do not change them

    def _describe_jobs(self) -> dict[str, Any]:
        return {name: job.to_plain() for name, job in self._jobs.items()}

    def run(self, step: Step, items: list[StepItem], **shared: Any) -> dict[str, Any]:
        """Run one step, record its hits, and return the data that it passes on for each file's path."""
        findings = self._findings
        unreadable = set(findings.unreadable)
        items = [item for item in items if _find_path(item) not in unreadable]
        shared |= findings.matcher.to_plain()
        # Only these steps get the tokenizer, so adding that option keeps the other steps' results.
        if step in self._decoders:
            shared["tokenizer"] = self._decoders.tokenizer
        data_by_path = {}
        for path, result in self._runner.run(step, shared, items):
            if result is None:
                findings.unreadable.append(path)
                continue
            data_by_path[path] = result["more"]
            if any(result["gaps"].values()):
                findings.gaps[path] = Counter(result["gaps"])
            for hit in result["hits"]:
                self._add_hit(DocumentHit.of(hit))
        return data_by_path

    def _add_hit(self, found: DocumentHit) -> None:
        """Record a hit, and announce its keys if it was not known yet."""
        shared_grams = self._grams.setdefault((found.text_key, not found.url), found.grams)
        hit = replace(found, grams=shared_grams)
        if not hit.is_removed:
            self._findings.survivors.append(hit)
            return
        file_hits = self._findings.hits.setdefault(hit.path, {})
        if hit.position in file_hits:
            return
        file_hits[hit.position] = hit
        new_keys = self._findings.matcher.announce(hit)
        if new_keys:
            self._has_news = True
        self._new_keys.update(key for key in new_keys if key != hit.text_key)


def _find_path(item: StepItem) -> str:
    """Return the path of the file that ``RunFile.to_item`` has put into a step item."""
    path: str = item.value[0]["path"]
    return path


def _list_token_items(files: RunFiles) -> Iterator[StepItem]:
    """Yield a step item for each tokenized file, weighted by the time that its search takes.

    Shards without provenance must be decoded. The first shard of a job is taken to show whether all of its
    shards have provenance.
    """
    has_provenance_by_job: dict[str, bool] = {}
    for file in files.list_files("tokens"):
        if not file.path.endswith(".tokens"):
            yield file.to_item(share=_INDEXED_FACTOR * _DECODING_FACTOR)
            continue
        if file.job not in has_provenance_by_job:
            with contextlib.suppress(FormatError):  # the search of this file reports the damage
                has_provenance_by_job[file.job] = TokenShard(file.url).has_provenance
        yield file.to_item(share=1 if has_provenance_by_job.get(file.job) else _DECODING_FACTOR)


def _search_files(part: StepPart, work: Callable[[RunFile], _FileResult]) -> Iterator[Any]:
    """Apply ``work`` to each file, and yield its path and result in the form that ``_Scan.run`` reads."""
    for (file_fields,) in part.items:
        result = _guard(work, RunFile(**file_fields))
        if result is None:
            yield file_fields["path"], None
        else:
            yield file_fields["path"], vars(result) | {"hits": [hit.to_plain() for hit in result.hits]}


@pass_step("documents", seconds_per_gb=300, memory_per_byte=0.1, stored_share=KEYS_SHARE)
def run_rules(part: StepPart) -> Iterator[Any]:
    """Match all documents against the request's rules, and store the keys by which copies are found."""
    return _search_files(part, functools.partial(_match_rules, Matcher.of(part.shared), part))


@pass_step("keys", seconds_per_gb=12, memory_per_byte=5)
def run_keys(part: StepPart) -> Iterator[str]:
    """Yield the paths of the files whose stored keys include one of the wanted keys, which are sorted."""
    wanted = np.array(part.shared, np.uint64)
    for path, reference in part.items:
        keys = np.frombuffer(part.load(reference), np.uint64)
        nearest_wanted = wanted.take(np.searchsorted(wanted, keys), mode="clip")
        if (nearest_wanted == keys).any():
            yield path


@pass_step("copies", seconds_per_gb=40)
def run_copies(part: StepPart) -> Iterator[Any]:
    """Find the copies, parts and duplicates of the documents that have matched so far."""
    return _search_files(part, functools.partial(_match_keys, Matcher.of(part.shared)))


@pass_step("names", seconds_per_gb=3)
def run_names(part: StepPart) -> Iterator[Any]:
    """Find the rows that may match a removal in the tables of ids and URLs of merged token shards."""
    matcher = Matcher.of(part.shared)

    def search(file: RunFile) -> _FileResult:
        hosted_tables = TokenShard(file.url).origin_tables[1:]  # the first table is the shard's own
        rows_by_table = {table.digest: list_named_rows(table, matcher) for table in hosted_tables}
        return _FileResult(more={digest: rows for digest, rows in rows_by_table.items() if rows is not None})

    return _search_files(part, search)


@pass_step("excerpts", seconds_per_gb=300, memory_per_byte=10)
def run_excerpts(part: StepPart) -> Iterator[str]:
    """Yield the paths of the files that quote or name a hit."""
    traces = Traces(part.shared)
    for (file,) in part.items:
        try:
            if _has_trace(traces, RunFile(**file)):
                yield file["path"]
        except InputError:
            # A missing file is no error: a running job may have archived or deleted it.
            if storage.exists(file["url"]):
                raise


def search_examples(part: StepPart, read: ReadExamples, load_tokenizer: LoadTokenizer) -> Iterator[Any]:
    """Decode files of fine-tuning examples, and match the examples against the request's rules."""
    return _search_files(
        part,
        functools.partial(_match_examples, Matcher.of(part.shared), read, functools.cache(load_tokenizer)),
    )


def search_tokens(part: StepPart, load_tokenizer: LoadTokenizer, *, by_text: bool) -> Iterator[Any]:
    """Search tokenized files for hits. See ``TokenSearch.search`` for ``by_text``."""
    matcher = Matcher.of(part.shared)

    @functools.lru_cache(maxsize=1)
    def open_job(name: str) -> TokenSearch:
        job = TokenJob.of(part.shared["jobs"][name])
        return TokenSearch(job, matcher, functools.partial(load_tokenizer, job.url))

    def search(file: RunFile) -> _FileResult:
        job_search = open_job(file.job)
        hits = job_search.search(file.url, file.path, by_text=by_text)
        result = _FileResult(hits=hits, more=file.path in job_search.with_nameless)
        jobs_to_count = part.shared["counted"]
        if file.job in jobs_to_count:
            result.gaps.update(job_search.count_gaps(file.url, lacks_input=jobs_to_count[file.job]))
        return result

    return _search_files(part, search)


def _guard(work: Callable[[RunFile], _FileResult], file: RunFile) -> _FileResult | None:
    """Return ``work(file)``, or None if the file is damaged and is in no commit record.

    Raises:
        FormatError: a committed file is damaged.
    """
    try:
        return work(file)
    except (FormatError, ValueError, EOFError, OSError, zlib.error, zstandard.ZstdError) as error:
        if isinstance(error, OSError) and error.errno:  # the storage has failed, and the file may be intact
            raise
        if not file.name:
            return None
        raise FormatError(
            "a file is damaged and cannot be searched",
            where=file.url,
            got=str(error),
            fix="tokenmill verify RUN --repair, then run this command again",
        ) from error


def _match_rules(matcher: Matcher, part: StepPart, file: RunFile) -> _FileResult:
    """Match the documents of one file against the rules, and store all their keys for later steps."""
    result = _FileResult()
    keys = array("Q")  # unsigned 64-bit integers
    for row in read_any_rows(
        file.url, takes_all=file.has_own_columns, skips_tables=file.content == "numbers"
    ):
        if isinstance(row, Document):
            keys.extend(list_answered_keys(row, file.job))
            _match_document(matcher, _keep_quotes(row) if file.has_figures else row, file, result)
        elif any(list_strings(row)):
            result.gaps["other"] += 1
    result.more = (part.store(keys.tobytes()), len(keys) * keys.itemsize)
    return result


def _keep_quotes(record: Document) -> Document:
    """Reduce the metadata of one of tokenmill's own records to the strings that could be quotations.

    Numbers, digests and codes are dropped, so that the rules cannot match them.
    """
    return replace(record, metadata={"text": [text for text in list_strings(record.metadata) if " " in text]})


def _match_document(matcher: Matcher, document: Document, file: RunFile, result: _FileResult) -> None:
    """Add a document's hit to ``result``, or count a URL or id that the rules need and it lacks."""
    if hit := matcher.match_rules(document, file.path, file.job):
        result.hits.append(hit)
    else:
        result.gaps["URL"] += int(matcher.rules.reads_url and not find_url(document))
        result.gaps["id"] += int(matcher.rules.reads_id and not document.id)


def _match_examples(
    matcher: Matcher, read_examples: ReadExamples, load_tokenizer: LoadTokenizer, file: RunFile
) -> _FileResult:
    result = _FileResult()
    job_path = parse_job_path(file.url)
    assert job_path is not None
    lengths = []
    for document, num_tokens in read_examples(file.url, functools.partial(load_tokenizer, job_path.job_url)):
        lengths.append(num_tokens)
        # Position 0 is the file's header, which cannot be removed.
        if document.position:
            _match_document(matcher, document, file, result)
        elif matcher.rules.match(_keep_quotes(document)):
            result.gaps["header"] = 1
    result.hits = [replace(hit, num_tokens=lengths[hit.position]) for hit in result.hits]
    return result


def _match_keys(matcher: Matcher, file: RunFile) -> _FileResult:
    rows = read_rows(file.url, takes_all=file.has_own_columns)
    return _FileResult(hits=[hit for row in rows if (hit := matcher.match_keys(row, file.path, file.job))])


def _list_inputs(files: RunFiles, job: str) -> Iterator[tuple[Piece, RunFile | None]]:
    """Yield each input file of a job, except its tokenizer, with the matching ``RunFile`` or None."""
    folder = files.jobs[job]
    tokenizer_input = folder.job.config.get("tokenizer_input", "tokenizer")
    for input_name in sorted(files.read_planned(job).keys() - {tokenizer_input}):
        upstream_job = split_job_url(folder.sources[input_name].folder).folder_name
        for planned in folder.list_planned_pieces(input_name):
            run_file = None
            if upstream_job:
                # A file that was deleted and recomputed no longer has its planned path, so also look it up
                # by its logical name.
                file_by_name = files.outputs.get((upstream_job, planned.name))
                run_file = files.files.get(path_in_run(planned.url), file_by_name)
            url = run_file.url if run_file else planned.url
            yield replace(planned, url=url, end=0, num_bytes=0, version=""), run_file


def select_unseen_wholes(files: RunFiles, ids: Set[str]) -> set[str]:
    """Return the ids that may belong to documents that were split before the scan could see them.

    The unsplit document may have been deleted to save space, or may never have been stored in this run.
    """
    folder_names = {folder.url: name for name, folder in files.jobs.items()}
    candidate_ids = set(ids)
    has_unseen_split = False
    try:
        for folder in (*files.jobs.values(), *list_ancestors(files.jobs.values())):
            if not is_job(folder.url) or folder.num_shards() is None:
                continue
            # A row without an id is named FILE/OFFSET. That looks like a part of FILE, but is not one.
            for name in folder.sources:
                candidate_ids.difference_update(folder.planned_files(name).values())
            blocks = folder.job.config.get("blocks", ()) if folder.job.kind.role == "pipeline" else ()
            if any(block.get("kind") == "split" for block in blocks):
                is_in_this_run = folder.url in folder_names
                has_unseen_split |= not is_in_this_run or not _has_searched_input(
                    files, folder_names[folder.url]
                )
    except (TokenmillError, OSError, LookupError, TypeError, ValueError):
        # An earlier run that cannot be read may have split these documents.
        return candidate_ids
    return candidate_ids if has_unseen_split else set()


def _has_searched_input(files: RunFiles, job: str) -> bool:
    """Return whether all of a job's input is in files of this run, which the scan searches."""
    if not job:
        return False
    kind = files.jobs[job].job.kind
    if not kind.is_built_in or kind.stage not in ("data", "tokens"):
        return False
    inputs = [run_file for _, run_file in _list_inputs(files, job)]
    return bool(inputs) and all(inputs)


def _list_unsearched(files: RunFiles) -> list[str]:
    """Return the jobs with tokenized files whose input the scan cannot search as documents."""
    jobs = {file.job for file in files.list_files("tokens")}
    return sorted(name for name in jobs if not _has_searched_input(files, name))


def list_indexed(files: RunFiles, job: str) -> dict[str, Piece]:
    """Return the documents files that a job's text indexes refer to, by logical name."""
    job_files = (file for file in files.list_files("tokens") if file.job == job)
    has_indexes = bool(job) and any(file.path.endswith(".textindex") for file in job_files)
    return {piece.name: piece for piece, _ in _list_inputs(files, job)} if has_indexes else {}


def describe_job(files: RunFiles, job: str) -> TokenJob:
    """Collect the information that is needed to search a job's tokenized files."""
    hosts: dict[str, str] = {}
    for file in files.list_files("tokens"):
        if file.job == job and _may_host(files, file):
            with contextlib.suppress(FormatError):  # the search of this file reports the damage
                hosts |= {table.digest: file.url for table in TokenShard(file.url).origin_tables[1:]}
    # A Megatron export has no provenance, so the tables of the shards that it has read are used.
    export_sources = ExportSources(files.jobs[job].url).list_all() if job else []
    for source in export_sources:
        hosts |= {table.digest: source for table in TokenShard(source).origin_tables[1:]}
    url = files.jobs[job].url if job else ""
    return TokenJob(name=job, url=url, hosts=hosts, documents=list_indexed(files, job))


def _may_host(files: RunFiles, file: RunFile) -> bool:
    """Return whether a file may be a merged token shard, which can hold other shards' ids and URLs."""
    is_unmerged = bool(file.job) and files.jobs[file.job].job.kind.is_built_in_for("tokens")
    return file.path.endswith(".tokens") and not is_unmerged


def _has_trace(traces: Traces, file: RunFile) -> bool:
    """Return whether a file quotes or names a removed document."""
    if file.kind == "rows":
        texts = (text for row in read_any_rows(file.url) for text in list_strings(row))
        # A single ASCII word is not tested, unless it may be an e-mail address.
        possible_quotes = (text for text in texts if " " in text or not text.isascii() or "@" in text)
        return any(map(traces.is_quoted, possible_quotes))
    if file.kind == "text":
        return traces.is_in_text(file.url)
    if file.kind == "log":
        data = storage.read_bytes(file.url)
        return traces.purge_log(file.path, data) != data
    figures = [record.get("figures", []) for record in read_ledger_file(file.url)]
    return any(traces.purge_figures(record_figures) != record_figures for record_figures in figures)
