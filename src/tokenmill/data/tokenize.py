"""The jobs that train or import a tokenizer, and that turn documents into token shards.

documents ──► run_train ──► tokenizer/tokenizer.json ◄── run_import ◄── an existing tokenizer
    └──────────► run ◄──────────┘
                  ├──► train/NNNNN.tokens
                  └──► heldout/NNNNN.tokens      chosen by a hash of the document's id

``batch_encoder`` encodes the texts, and ``loss_spans`` marks the tokens that count in the loss.
"""

import contextlib
import functools
import importlib.util
import itertools
import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from tokenmill.base import system
from tokenmill.config.values import added, check_range
from tokenmill.data.batch_encoder import BatchEncoder
from tokenmill.data.batches import cut_batches
from tokenmill.data.code.layout import RepositoryLayout, check_tokenizer_input
from tokenmill.data.document import Document
from tokenmill.data.document_columns import DocumentColumns, list_field, list_file_indices
from tokenmill.data.document_sources import SourceCounts, list_sources
from tokenmill.data.formats.account import Account
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.heldout import (
    choose_heldout,
    group_for_minimum,
    train_on_large_documents,
    without_heldout_copies,
)
from tokenmill.data.loss_spans import label_mask
from tokenmill.data.packed_texts import measure_lengths
from tokenmill.data.readers import ReaderConfig, read_lazily
from tokenmill.data.removal_rules.later_jobs import without_removed
from tokenmill.data.source_names import are_files_sources, group_by_source
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.vocabulary.tokenizer_report import add_to_report
from tokenmill.data.vocabulary.tokenizer_training import (
    TrainTokenizerConfig,
    estimate_training,
    write_trained_tokenizer,
)
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.planning.estimate import EstimateRequest, Findings, checker
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload
from tokenmill.run_folder.source_names import make_safe
from tokenmill.tokens import files
from tokenmill.tokens.engine import Encoded
from tokenmill.tokens.origins import tokenizer_at
from tokenmill.tokens.provenance import ProvenanceWriter
from tokenmill.tokens.shards import ShardOutput
from tokenmill.tokens.special import END_TOKEN, END_TOKENS, TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer

FILE_NAME = TOKENIZER_NAME
_MIN_KERNEL_BYTES = 100_000_000
"""A job with less input would lose more time by importing Numba than the kernels save."""
_SPARE_OPEN_FILES = 256


@dataclass(frozen=True, kw_only=True)
class TokenizerImportConfig:
    """Options of the import of a tokenizer."""

    end_token: str = END_TOKEN
    """Token that ends a document. If left at the default, the tokenizer's own files decide."""


@dataclass(frozen=True, kw_only=True)
class TokenizeConfig:
    """Options of tokenization."""

    heldout_share: float = 0.01
    """Share of the documents that training never sees."""
    end_token: str = END_TOKEN
    """Token that ends a document. If left at the default, the tokenizer's own files decide."""
    batch_documents: int = 256
    """Maximum documents encoded at a time."""
    loss_spans_key: str = ""
    """Metadata key that lists the [start, end) character ranges whose tokens count in the loss.

    In a document without this key, all tokens count. If empty, all tokens count and no masks are stored.
    """
    documents_input: str = "documents"
    """Name of the input with documents."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options; its ``input`` is not used."""
    tokenizer_input: str = "tokenizer"
    """Name of the input with a tokenizer.json."""
    by_source: bool = added(False)
    """Write separate token shards for each source, as ``train/SOURCE/NNNNN.tokens``.

    The output of a job, or a single file, has the sources that its documents record. In other inputs, each
    top-level folder or file is one source. A file's source is named without its extensions.
    """
    sources_as_listed: bool = added(False)
    """With ``by_source``, treat each entry of the input's list as one source, whatever its documents record.

    Unless you set this option, a recipe turns it on when the list has several entries.
    """
    end_of_text: bool = added(False)
    """End documents in the model's end-of-text token, even if its files name an end-of-turn token, as those
    of chat models do."""
    append_end_token: bool = added(True)
    """Append the end token to each document.

    If false, a document ends only in what its tokenizer.json appends, which is usually nothing, as when
    nanotron reads texts. Documents without any token are then left out. Tokenizing on the fly requires true.
    """
    min_heldout_documents: int = added(0)
    """Minimum number of documents that each shard holds out, even if ``heldout_share`` picks fewer.

    This matters for a small corpus. The minimum never takes more than a tenth of a shard's documents, and
    makes the choice depend on the sharding. A ``heldout_share`` of 0 still holds out nothing.
    """
    allow_uncleaned: bool = added(False)
    """Tokenize documents from before their PII removal, removal of secrets or decontamination."""
    provenance: bool = added(True)
    """Store the id, source and URL of each document in the token shards, for ``tokenmill samples``."""
    repositories: RepositoryLayout | None = added(None)  # noqa: RUF009
    """For the recipe ``code``: the special tokens between a repository's files, and fill-in-the-middle."""

    def __post_init__(self) -> None:
        if self.repositories and self.loss_spans_key:
            raise ConfigError(
                "loss spans are not supported together with repositories",
                where="loss_spans_key",
                fix="set either repositories or loss_spans_key, not both",
            )
        if self.loss_spans_key and not self.append_end_token:
            raise ConfigError(
                "loss spans need the end token",
                where="append_end_token",
                fix="leave append_end_token at its default, true",
            )
        check_range(self, "heldout_share", at_least=0, below=1)
        check_range(self, "batch_documents", at_least=1)
        check_range(self, "min_heldout_documents", at_least=0)

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return options that hold out some documents even of a small sample."""
        return replace(self, min_heldout_documents=max(self.min_heldout_documents, 2))


@role("tokenizer")
@ports(
    lambda config: Ports(
        needs=(config.documents_input,) if config.vocab_size else (config.documents_input, "size"),
        takes=("size",),
        gives=("tokenizer",),
    )
)
@workload(estimate_training)
@Preloads(("tokenizers", "gigatoken"))
def run_train(config: TrainTokenizerConfig, task: Task) -> None:
    """Train a tokenizer on a sample of the documents. The job runs as one shard (``mode: whole``).

    Raises:
        ConfigError: the vocabulary is too small.
        InputError: there are no documents.
        TaskStopped: a stop was requested; the next attempt starts over.
    """
    write_trained_tokenizer(config, task, functools.partial(count_broken, task))


def _check_tokenizer(config: TokenizeConfig | TokenizerImportConfig, request: EstimateRequest) -> Findings:
    """Check an existing tokenizer while planning, so that a wrong one fails before any job runs."""
    origin = request.origins.get(getattr(config, "tokenizer_input", "tokenizer"))
    check_tokenizer_input(getattr(config, "repositories", None), origin, config.end_token)
    return Findings()


def _check_tokenizing(config: TokenizeConfig, request: EstimateRequest) -> Findings:
    """Check the tokenizer of a tokenizing job while planning, and warn if it misses the fast encoder."""
    _check_tokenizer(config, request)
    try:
        known = tokenizer_at(request.origins.get(config.tokenizer_input), config.end_token)
    except (ConfigError, FormatError, InputError):  # the job that reads the tokenizer reports its faults
        return Findings()
    if known is None or known.load is None:
        return Findings()
    reason = known.load().find_slow_reason()
    if not reason:
        return Findings()
    warning = f"the tokenizer of {known.where} is slow, since `tokenizers` must encode with it: {reason}"
    return Findings(warnings=(warning,))


@role("tokenizer_import", tokenizer_from="tokenizer")
@checker(_check_tokenizer)
@ports(lambda _: Ports(needs=("tokenizer",), gives=("tokenizer",)))
@workload(lambda _: Workload(seconds_per_gb=300, max_read_bytes=50_000_000, outputs={"tokenizer": 0}))
@Preloads(load_inputs=files.preload_tokenizer_input)
def run_import(config: TokenizerImportConfig, task: Task) -> None:
    """Copy a tokenizer into the run, with the names of its special tokens.

    The job runs as one shard (``mode: whole``).

    Raises:
        InputError: there is no tokenizer.
        ConfigError: its end token is unknown.
        FormatError: a file is damaged.
    """
    end_token = "" if config.end_token == END_TOKEN else config.end_token
    # This job encodes no text, so it does not need to load the fast encoder.
    tokenizer = files.load_tokenizer(
        task.inputs("tokenizer"), where="tokenizer", end_token=end_token, is_lazy=True
    )
    for name, data in {FILE_NAME: tokenizer.data, **tokenizer.companions()}.items():
        with task.output(f"tokenizer/{name}") as file:
            file.write(data)
    task.log.info("tokenizer with %d ids, SHA-256 %s", tokenizer.vocab_size, tokenizer.sha256)
    add_to_report(task.report, tokenizer, (), [["end token", tokenizer.token(tokenizer.end_id)]])


def _tokenizing_workload(config: TokenizeConfig) -> Workload:
    """Estimate the time, memory and output size of tokenization.

    Token ids of two bytes take 1.2 times the size of the compressed text, and ids of four bytes twice as
    much.
    """
    share = config.heldout_share
    return Workload(
        over=config.documents_input,
        seconds_per_gb=150,
        max_shard_bytes=500_000_000,
        memory_bytes=1_000_000_000,
        outputs={"train": 1.6 * (1 - share), "heldout": 1.6 * share},
    )


@role("tokens")
@checker(_check_tokenizing)
@ports(
    lambda config: Ports(needs=(config.documents_input, config.tokenizer_input), gives=("train", "heldout"))
)
@workload(_tokenizing_workload)
@Preloads(("tokenizers", "gigatoken", "pyarrow.parquet"), load_inputs=files.preload_tokenizer_input)
def run(config: TokenizeConfig, task: Task) -> None:
    """Tokenize the documents of a shard.

    Raises:
        InputError: there is no tokenizer.
        ConfigError: the tokenizer has no such end token.
        FormatError: a document's loss spans are invalid.
    """
    tokenizer = load_document_tokenizer(task, config)
    shards = _TokenShards(config, task, tokenizer)
    if config.by_source:
        name = config.documents_input
        replaces = config.sources_as_listed or are_files_sources(task, name)
        account = _open_account(task, config, tokenizer)
        for source, pieces in group_by_source(task, name, as_listed=config.sources_as_listed).items():
            batches = read_lazily(pieces, config.reader, account, max_documents=config.batch_documents)
            shards.write(_with_source(batches, source, replaces=replaces))
        count_broken(task, account)
    else:
        shards.write(_read_shard(task, config, tokenizer))
    shards.finish()


def _with_source(
    batches: Iterator[Sequence[Document]], source: str, *, replaces: bool
) -> Iterator[Sequence[Document]]:
    """Give a source to the documents that have none, or with ``replaces`` to all documents."""
    for batch in batches:
        # A batch of columns has one source for all its rows.
        holders: Sequence[Document | DocumentColumns] = [batch] if type(batch) is DocumentColumns else batch
        for holder in holders:
            if replaces or not holder.source:
                holder.source = source
        yield batch


def load_document_tokenizer(task: Task, config: TokenizeConfig) -> Tokenizer:
    """Return the task's tokenizer, with the token that the config chooses for the end of a document."""
    tokenizer = load_tokenizer(task, config.tokenizer_input, config.end_token)
    if config.end_of_text and config.end_token == END_TOKEN:
        tokenizer = _load(
            tuple(task.inputs(config.tokenizer_input)), config.tokenizer_input, _end_of_text(tokenizer)
        )
        task.log.info("documents end with the token %s", tokenizer.token(tokenizer.end_id))
    return tokenizer


def _end_of_text(tokenizer: Tokenizer) -> str:
    """Return the special token that has a conventional end-of-text name.

    Returns "" if there is none, or if the tokenizer's end token already is such a token.
    """
    added_tokens = tokenizer.added_tokens()
    ids = {token.content: token_id for token_id, token in added_tokens.items() if token.special}
    conventional_names = [name for name in END_TOKENS if name in ids]
    return (
        ""
        if not conventional_names or tokenizer.end_id in map(ids.get, conventional_names)
        else conventional_names[0]
    )


class _TokenShards:
    """Writes a task's training shard and held-out shard, or with ``by_source`` those of each source."""

    def __init__(self, config: TokenizeConfig, task: Task, tokenizer: Tokenizer) -> None:
        self._config = config
        self._task = task
        self._tokenizer = tokenizer
        self._file_names = {piece.file_index: piece.name for piece in task.inputs(config.documents_input)}
        self._counts = SourceCounts()
        self._num_opened: Counter[str] = Counter()  # by folder

    def write(self, batches: Iterator[Sequence[Document]]) -> None:
        """Encode the batches, and write them into new shards."""
        with contextlib.ExitStack() as stack:
            outputs = {} if self._config.by_source else {"": self._open(stack, "")}
            for batch, encoded, heldout in self._encode(self._counts.count_read(batches)):
                self._add(stack, outputs, batch, encoded, heldout)
            for output_by_port in outputs.values():
                self._close(output_by_port)

    def _add(
        self,
        stack: contextlib.ExitStack,
        outputs: dict[str, dict[str, ShardOutput]],
        batch: Sequence[Document],
        encoded: Encoded,
        heldout: NDArray[np.bool_],
    ) -> None:
        """Count a batch and add it to ``outputs``, which has the open shards by folder and port."""
        config = self._config
        mask = label_mask(batch, encoded, config, self._tokenizer) if config.loss_spans_key else None
        lengths = encoded.count_ids()
        for source, is_own in _mark_sources(batch):
            self._counts.add("kept", source, int(np.count_nonzero(lengths[is_own])))
            self._counts.add("kept_tokens", source, int(lengths[is_own].sum()))
            folder = _name_folder(source) if config.by_source else ""
            if folder not in outputs:
                system.allow_open_files(_SPARE_OPEN_FILES + 2 * len(outputs))
                outputs[folder] = self._open(stack, folder)
            _add_chosen(outputs[folder]["train"], batch, encoded, mask, is_own & ~heldout)
            _add_chosen(outputs[folder]["heldout"], batch, encoded, mask, is_own & heldout)

    def finish(self) -> None:
        """Report the counts of each source."""
        # A job without any document must still write a file to each output.
        if not self._num_opened and self._task.num_shards == 1:
            with contextlib.ExitStack() as stack:
                self._close(self._open(stack, ""))
        self._counts.count_missing("rejected/tokenizer/left_out")
        self._counts.write(self._task.counters)

    def _encode(
        self, batches: Iterator[Sequence[Document]]
    ) -> Iterator[tuple[Sequence[Document], Encoded, NDArray[np.bool_]]]:
        """Yield each batch with its token ids and the mask of its held-out documents."""
        config = self._config
        num_shards = self._task.num_shards
        encoded_batches = _encode_batches(self._task, config, self._tokenizer, batches)
        chosen = choose_heldout(
            encoded_batches, config.heldout_share, config.min_heldout_documents, num_shards=num_shards
        )
        # With several shards, the corpus is too large for one document to dominate it.
        if config.repositories and num_shards == 1 and not config.min_heldout_documents:
            return train_on_large_documents(chosen, config.heldout_share)
        return chosen

    def _open(self, stack: contextlib.ExitStack, folder: str) -> dict[str, ShardOutput]:
        """Open a shard in a folder of each port. A folder that is opened again gets further shards."""
        number = self._num_opened[folder]
        self._num_opened[folder] += 1
        name = f"{self._task.shard_name}-{number}" if number else self._task.shard_name
        return {
            port: ShardOutput(
                stack.enter_context(self._task.output(posixpath.join(port, folder, f"{name}.tokens"))),
                vocab_size=self._tokenizer.vocab_size,
                tokenizer_sha256=self._tokenizer.sha256,
                end_id=self._tokenizer.end_id,
                has_mask=bool(self._config.loss_spans_key),
                provenance=ProvenanceWriter(self._file_names) if self._config.provenance else None,
            )
            for port in ("train", "heldout")
        }

    def _close(self, output_by_port: Mapping[str, ShardOutput]) -> None:
        task = self._task
        for port, output in output_by_port.items():
            output.close()
            task.counters.add(f"{port}_documents", output.num_documents)
            task.counters.add(f"{port}_tokens", output.num_tokens)
            task.log.info(
                "%s: %d tokens, %d bytes of provenance", port, output.num_tokens, output.provenance_bytes
            )
        rows = [(port, output.num_tokens) for port, output in output_by_port.items()]
        task.report.bars("Tokens", unit="tokens", rows=rows)


def _mark_sources(batch: Sequence[Document]) -> Iterator[tuple[str, NDArray[np.bool_]]]:
    """Yield each source of a batch with the mask of its documents."""
    sources = list_sources(batch)
    if len(sources) == 1:
        yield sources[0], np.ones(len(batch), np.bool_)
        return
    numbers = {source: number for number, source in enumerate(sources)}
    source_numbers = np.array([numbers[document.source] for document in batch])
    for source, number in numbers.items():
        yield source, source_numbers == number


def _name_folder(source: str) -> str:
    """Return the folder of a source's shards. A source that a file records may be any text."""
    return source if re.fullmatch(r"[^/\\\0]*[^/\\\0.][^/\\\0]*", source) else make_safe(source)


def _add_chosen(
    output: ShardOutput,
    batch: Sequence[Document],
    encoded: Encoded,
    mask: NDArray[np.bool_] | None,
    chosen: NDArray[np.bool_],
) -> None:
    """Add the documents of a batch that the mask ``chosen`` selects to a token shard."""
    if not chosen.any():
        return
    lengths = encoded.count_ids()
    chosen = chosen & (lengths > 0)  # skip empty documents, since a shard's end offsets must increase
    is_whole_batch = chosen.all()
    selected = encoded if is_whole_batch else encoded.select(chosen)
    selected_mask = None if mask is None else mask[np.repeat(chosen, lengths)]
    output.add(selected.ids, selected.ends, selected_mask)
    if not output.provenance:
        return
    columns: list[Iterable[Any]] = [
        list_field(batch, "id"),
        list_field(batch, "url"),
        list_file_indices(batch),
    ]
    if not is_whole_batch:
        columns = [itertools.compress(column, chosen.tobytes()) for column in columns]
    output.provenance.add_columns(*columns)


def encode_documents(
    task: Task,
    config: TokenizeConfig,
    tokenizer: Tokenizer,
    documents: Iterator[Document] | None = None,
    *,
    keeps_empty: bool = False,
) -> Iterator[tuple[list[Document], Encoded]]:
    """Yield batches of documents with their token ids, including the begin and end tokens.

    ``documents`` defaults to the documents of the task's shard. Those with an empty text are left out,
    unless ``keeps_empty`` is set. The fast encoder is compared with ``tokenizers`` on a sample of the first
    documents.
    """
    if documents is None:
        batches = _read_shard(task, config, tokenizer)
    else:
        batches = cut_batches(without_removed(task, documents), config.batch_documents)
    for batch, encoded in _encode_batches(task, config, tokenizer, batches, keeps_empty=keeps_empty):
        yield list(batch), encoded


def _encode_batches(
    task: Task,
    config: TokenizeConfig,
    tokenizer: Tokenizer,
    batches: Iterator[Sequence[Document]],
    *,
    keeps_empty: bool = False,
) -> Iterator[tuple[Sequence[Document], Encoded]]:
    """Yield each batch's valid documents with their token ids, and report the encoders at the end."""
    encoder = BatchEncoder(task, tokenizer, config.repositories, append_end_token=config.append_end_token)
    batches = without_heldout_copies(batches, config.heldout_share, task)
    if not (keeps_empty or config.repositories):  # an empty file of a repository still has its name
        batches = _without_empty_texts(batches, task)
    results = DocumentGuard(task, "tokenizer").batches(batches, encoder.encode)
    encoded_batches = ((valid, encoded) for _, (valid, encoded) in results if valid)
    if config.min_heldout_documents:
        yield from group_for_minimum(encoded_batches, config.batch_documents)
    else:
        yield from encoded_batches
    encoder.report()


def _without_empty_texts(batches: Iterator[Sequence[Document]], task: Task) -> Iterator[Sequence[Document]]:
    """Yield the batches without the documents whose text is empty, and count those documents."""
    for batch in batches:
        lengths = measure_lengths(list_field(batch, "text"))
        if lengths.all():
            yield batch
            continue
        has_text = (lengths > 0).tolist()
        task.counters.add("empty_texts_left_out", has_text.count(False))
        if not any(has_text):
            continue
        if isinstance(batch, DocumentColumns):
            yield batch.select(has_text)
        else:
            yield list(itertools.compress(batch, has_text))


def _open_account(task: Task, config: TokenizeConfig, tokenizer: Tokenizer) -> Account:
    """Return the account for reading a shard. In a large job, it has the reader leave texts in UTF-8."""
    account = account_of(task)
    shard_bytes = sum(piece.end - piece.start for piece in task.inputs(config.documents_input))
    is_large = shard_bytes * task.num_shards >= _MIN_KERNEL_BYTES
    needs_documents = bool(config.repositories or config.loss_spans_key)
    if is_large and tokenizer.takes_joined and not needs_documents and importlib.util.find_spec("numba"):
        # deferred: the module needs Numba, which a small job does not
        from tokenmill.data.formats.flat_lines import parse_flat_lines

        account.parse_flat_lines = parse_flat_lines
    return account


def _read_shard(task: Task, config: TokenizeConfig, tokenizer: Tokenizer) -> Iterator[Sequence[Document]]:
    account = _open_account(task, config, tokenizer)
    pieces = task.inputs(config.documents_input)
    yield from read_lazily(pieces, config.reader, account, max_documents=config.batch_documents)
    count_broken(task, account)


def count_broken(task: Task, account: Account) -> None:
    """Report what was read, and also count broken records under ``broken/``.

    Raises:
        FormatError: more of the input is missing than the job tolerates.
    """
    report_reading(task, account)
    for reason, count in sorted(account.broken.items()):
        task.counters.add(f"broken/{reason}", count)


def load_tokenizer(task: Task, name: str, end_token: str) -> Tokenizer:
    """Load the tokenizer from the task's input ``name``.

    The input's tokenizer.json is used, or its only file if that is JSON. The tokenizer's own files override
    an ``end_token`` of ``<|endoftext|>``.

    Raises:
        InputError: the input has no tokenizer.
        ConfigError: the tokenizer has no such end token.
    """
    return _load(tuple(task.inputs(name)), name, "" if end_token == END_TOKEN else end_token)


@functools.lru_cache(maxsize=1)
def _load(pieces: tuple[Piece, ...], name: str, end_token: str) -> Tokenizer:
    return files.load_tokenizer(pieces, where=name, end_token=end_token)
