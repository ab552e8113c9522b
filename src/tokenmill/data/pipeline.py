"""The pipeline job: read documents, pass them through blocks, write them to a port."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.data import preloading
from tokenmill.data.batches import MAX_BATCH_DOCUMENTS, Batch
from tokenmill.data.block_costs import pipeline_workload
from tokenmill.data.block_inputs import names_of_inputs, with_inputs
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.document import EXTENSION, Document
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.c4_bad_words import C4BadWords, C4BadWordsConfig
from tokenmill.data.filters.c4_paragraphs import C4Paragraphs, C4ParagraphsConfig
from tokenmill.data.filters.c4_quality import C4Quality, C4QualityConfig
from tokenmill.data.filters.call import Call, CallConfig
from tokenmill.data.filters.citations import Citations, CitationsConfig
from tokenmill.data.filters.classifier import Classifier, ClassifierConfig
from tokenmill.data.filters.code_origin import (
    CodeLanguage,
    CodeLanguageConfig,
    CodeLicence,
    CodeLicenceConfig,
    CodeSource,
    CodeSourceConfig,
)
from tokenmill.data.filters.code_quality import CodeQuality, CodeQualityConfig
from tokenmill.data.filters.consent import Consent, ConsentConfig, RobotsTxt, RobotsTxtConfig
from tokenmill.data.filters.custom import CustomBlock, block_of, with_kind
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.filters.mend_text import MendText, MendTextConfig
from tokenmill.data.filters.on_prose import keeping_structure
from tokenmill.data.filters.page_language import PageLanguage, PageLanguageConfig
from tokenmill.data.filters.perplexity import Perplexity, PerplexityConfig
from tokenmill.data.filters.pii import Pii, PiiConfig
from tokenmill.data.filters.regex import Regex, RegexConfig
from tokenmill.data.filters.sample import Sample, SampleConfig
from tokenmill.data.filters.secrets import Secrets, SecretsConfig
from tokenmill.data.filters.split import Split, SplitConfig
from tokenmill.data.filters.stochastic import Stochastic, StochasticConfig
from tokenmill.data.filters.structure_quality import StructureQuality, StructureQualityConfig
from tokenmill.data.filters.symbol_lines import SymbolLines, SymbolLinesConfig
from tokenmill.data.filters.toxic_words import ToxicWords, ToxicWordsConfig
from tokenmill.data.filters.unigram import Unigram, UnigramConfig
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.filters.web_lines import WebLines, WebLinesConfig
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.multilingual.by_language import ByLanguage, ByLanguageConfig
from tokenmill.data.readers import (
    Account,
    ReaderConfig,
    account_of,
    choose_row_mode,
    read_batches,
    report_reading,
)
from tokenmill.data.removal.later_jobs import read_run_rules
from tokenmill.data.removal.rules import Rules
from tokenmill.data.selection.upsample import Upsample, UpsampleConfig
from tokenmill.data.text.prose import CONTENT_KINDS, KINDS_KEY
from tokenmill.data.trained.encoder_files import PACKAGES
from tokenmill.data.writers import PortWriter, WriterConfig
from tokenmill.errors import ConfigError, FixScope, FormatError, InputError, TokenmillError
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload
from tokenmill.run_folder.task.document_watch import shorten
from tokenmill.telemetry import Counters
from tokenmill.values import added

__all__ = [
    "BLOCKS",
    "BlockConfig",
    "PipelineConfig",
    "Samples",
    "account_of",
    "excerpt",
    "pieces_of",
    "run",
    "run_blocks",
]

BlockConfig = (
    UrlConfig
    | ExtractConfig
    | LanguageConfig
    | GopherRepetitionConfig
    | GopherQualityConfig
    | C4QualityConfig
    | C4ParagraphsConfig
    | C4BadWordsConfig
    | FineWebQualityConfig
    | SampleConfig
    | ByLanguageConfig
    | CallConfig
    | CitationsConfig
    | ClassifierConfig
    | CodeLanguageConfig
    | CodeLicenceConfig
    | CodeQualityConfig
    | CodeSourceConfig
    | ConsentConfig
    | DecontaminateConfig
    | EncoderConfig
    | MendTextConfig
    | PageLanguageConfig
    | PerplexityConfig
    | PiiConfig
    | RegexConfig
    | RobotsTxtConfig
    | SecretsConfig
    | SplitConfig
    | StochasticConfig
    | StructureQualityConfig
    | SymbolLinesConfig
    | ToxicWordsConfig
    | UnigramConfig
    | UpsampleConfig
    | WebLinesConfig
)
BLOCKS: Mapping[type, Callable[[Any], Block]] = {
    UrlConfig: Url,
    ExtractConfig: Extract,
    LanguageConfig: Language,
    GopherRepetitionConfig: GopherRepetition,
    GopherQualityConfig: GopherQuality,
    C4QualityConfig: C4Quality,
    C4ParagraphsConfig: C4Paragraphs,
    C4BadWordsConfig: C4BadWords,
    FineWebQualityConfig: FineWebQuality,
    SampleConfig: Sample,
    ByLanguageConfig: ByLanguage,
    CallConfig: Call,
    CitationsConfig: Citations,
    ClassifierConfig: Classifier,
    CodeLanguageConfig: CodeLanguage,
    CodeLicenceConfig: CodeLicence,
    CodeQualityConfig: CodeQuality,
    CodeSourceConfig: CodeSource,
    ConsentConfig: Consent,
    DecontaminateConfig: Decontaminate,
    EncoderConfig: EncoderClassifier,
    MendTextConfig: MendText,
    PageLanguageConfig: PageLanguage,
    PerplexityConfig: Perplexity,
    PiiConfig: Pii,
    RegexConfig: Regex,
    RobotsTxtConfig: RobotsTxt,
    SecretsConfig: Secrets,
    SplitConfig: Split,
    StochasticConfig: Stochastic,
    StructureQualityConfig: StructureQuality,
    SymbolLinesConfig: SymbolLines,
    ToxicWordsConfig: ToxicWords,
    UnigramConfig: Unigram,
    UpsampleConfig: Upsample,
    WebLinesConfig: WebLines,
}
_MAX_KEPT, _MAX_REJECTS, _MAX_PER_REASON = 4, 24, 2
_EXCERPT = 700


@dataclass(frozen=True, kw_only=True)
class PipelineConfig:
    """A pipeline over documents."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    blocks: tuple[BlockConfig | CustomBlock, ...] = ()
    """Changes to documents, in order; a path ``input:NAME`` is the file of the job's input NAME. A kind with
    a dot, such as ``mine.rules.Short``, is a class of your own; see ``data/filters/custom.py``."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""
    keep_structure: bool = added(False)
    """Let the code, tables and formulas of Markdown pass whole: ``language``, ``gopher_repetition``,
    ``gopher_quality``, ``c4_quality`` and ``fineweb_quality`` judge the prose around them, and ``split`` does
    not cut them. The block ``structure_quality`` judges them instead."""
    keep_prose: bool = added(False)
    """With ``keep_structure``, for text that an extractor has cleaned: these filters spare headings, short
    list items and paragraphs that mention JavaScript or cookies, and count no punctuation as words."""

    def __post_init__(self) -> None:
        """Give custom blocks the kind by which workers find their class."""
        object.__setattr__(self, "blocks", tuple(map(with_kind, self.blocks)))


@role("pipeline")
@ports(
    lambda config: Ports(
        needs=(config.reader.input, *names_of_inputs(config.blocks)),
        gives=(config.writer.port, config.writer.rejected_port),
        packages=PACKAGES if any(isinstance(block, EncoderConfig) for block in config.blocks) else (),
    )
)
@workload(
    lambda config: pipeline_workload(config.blocks, config.reader.input, config.writer, config.reader.format)
)
@Preloads(
    list_modules=preloading.list_modules,
    load_tables=preloading.load_tables,
    load_inputs=preloading.build_word_tables,
)
def run(config: PipelineConfig, task: Task) -> None:
    """Read the shard's documents, pass them through the blocks, write what is kept and dropped.

    Raises:
        InputError: an input file is missing.
        ConfigError: a block's config is invalid.
    """
    blocks = [_block(block, index, task, config) for index, block in enumerate(config.blocks)]
    reader = config.reader
    if not reader.input:  # the one that no block reads
        others = [name for name in task.shard.inputs if name not in names_of_inputs(config.blocks)]
        reader = replace(reader, input=others[0]) if len(others) == 1 else reader
    run_blocks(task, blocks, reader=reader, writer=config.writer)


def _block(config: BlockConfig | CustomBlock, index: int, task: Task, pipeline: PipelineConfig) -> Block:
    """Build a block; errors get its index in their suggested fix."""
    try:
        resolved = with_inputs(config, task)
        if isinstance(resolved, EncoderConfig):
            block: Block = EncoderClassifier(resolved, task.job.resources)
        else:
            block = BLOCKS.get(type(config), block_of)(resolved)
    except TokenmillError as error:
        error.scope_fix(FixScope(block=index))
        raise
    if pipeline.keep_structure:
        block = keeping_structure(block, resolved, keep_prose=pipeline.keep_prose)
    block.position = index
    return block


def run_blocks(
    task: Task,
    blocks: Sequence[Block | CustomBlock],
    *,
    reader: ReaderConfig,
    writer: WriterConfig,
    selects_rows: bool = False,
) -> None:
    """Pass the shard's documents through blocks, write them, and report.

    A block may be any object with a ``judge`` or ``process`` method. If nothing can change the documents of
    another job, the outputs refer to that job's files; they are still read, for the counters.
    With ``selects_rows``, the blocks change no text, and so get the rows of a table whole.
    """
    steps = [block if isinstance(block, Block) else block_of(block) for block in blocks]
    _make_names_unique(steps)
    account = account_of(task)
    if selects_rows:
        account.row_mode = choose_row_mode(task, reader)
    samples = Samples(removals=read_run_rules(task))
    # The writers apply the lists. They see a page as `remove` did, without the boilerplate that may match.
    account.is_removed = None
    pieces = pieces_of(task, reader.input)
    max_documents = MAX_BATCH_DOCUMENTS if all(block.takes_batches for block in steps) else 1
    batches = read_batches(pieces, reader, account, max_documents=max_documents)
    with contextlib.ExitStack() as stack:
        kept: PortWriter | None = None
        rejected: PortWriter | None = None
        if _changes_nothing(task, steps, reader, writer):
            for piece in (piece for piece in pieces if piece.start == 0):  # other shards have the rest
                task.refer(piece, f"{writer.port}/{piece.name.partition('/')[2]}")
        else:
            kept = stack.enter_context(PortWriter(task, writer.port, writer))
        if writer.rejected_port:
            config = replace(writer, format="documents")
            rejected = stack.enter_context(PortWriter(task, writer.rejected_port, config, skip_empty=True))
        _Outputs(task, kept, rejected, samples).drain(batches, steps)
        report_reading(task, account)  # may reject the input, so it runs before the files are finalised
    _report(task, account, steps, samples)


def _changes_nothing(task: Task, blocks: Sequence[Block], reader: ReaderConfig, writer: WriterConfig) -> bool:
    """Whether the job would only copy documents files of its run; the same for all its shards."""
    name, sharding = reader.input or next(iter(task.shard.inputs)), task.job.sharding
    is_cut = (
        sharding.mode == "pieces"
        and not sharding.each
        and (sharding.over == name or len(task.job.inputs) == 1)
    )
    return (
        task.referable.get(name) == frozenset([EXTENSION])
        and (is_cut or task.num_shards == 1)  # else several shards read the same file
        and task.world_size == 1
        and all(isinstance(block, Decontaminate) and not len(block.index.ngrams) for block in blocks)
        and reader == ReaderConfig(input=reader.input)
        and writer == WriterConfig(port=writer.port, rejected_port=writer.rejected_port)
    )


class _Outputs:
    """Writes the kept and the dropped documents, both in an order that does not depend on the batches."""

    def __init__(
        self, task: Task, kept: PortWriter | None, rejected: PortWriter | None, samples: "Samples"
    ) -> None:
        self._task = task
        self._kept = kept
        self._rejected = rejected
        self._samples = samples
        self._guard = DocumentGuard(task, "writer")
        self._is_holding = False
        self._held: dict[int, tuple[str, str]] = {}
        """Block and reason for each dropped document of the current batch, by the object's ``id``."""

    def drain(self, batches: Iterator[Batch], blocks: Sequence[Block]) -> None:
        """Pass all batches through the blocks, and write the results."""
        batches = self._reject_in_order(batches)
        for block in blocks:
            block.on_drop = self._drop
            block.document_guard = DocumentGuard(self._task, block.name, block.drop_failed)
            batches = block.run_batches(batches)
        for batch in batches:
            self._keep(batch)

    def _reject_in_order(self, batches: Iterator[Batch]) -> Iterator[Batch]:
        """Pass batches on, and write the dropped documents of each once all blocks have seen it."""
        for batch in batches:
            self._is_holding = len(batch) > 1
            yield batch
            self._is_holding = False
            for document in batch:
                if verdict := self._held.pop(id(document), None):
                    self._drop(document, *verdict)
            assert not self._held, "a block that takes batches has dropped a document that it was not given"

    def _drop(self, document: Document, block: str, reason: str) -> None:
        if self._is_holding:
            self._held[id(document)] = (block, reason)
            return
        self._samples.reject(document, block, reason)
        _count_kinds(document, f"rejected/{block}/{reason}", self._task.counters)
        if self._rejected is not None:
            _write_rejected(self._rejected, document, {"rejected_by": block, "reason": reason})

    def _keep(self, batch: Batch) -> None:
        counters = self._task.counters
        for document in batch:
            try:
                if self._kept is not None and not self._kept.write(document):
                    counters.add("writer/dropped/removed", 1)  # no copy goes to the rejected documents
                    continue
            except FormatError as error:  # a block has left a value that JSON cannot hold
                self._guard.skip(document, error)
                counters.add("writer/dropped/raised", 1)
                self._drop(document, "writer", "raised")
            else:
                self._samples.keep(document)
                _count_kinds(document, "kept", counters)


def _write_rejected(rejected: PortWriter, document: Document, verdict: Mapping[str, str]) -> None:
    """Write a dropped document; only its name and the error, if JSON cannot hold it."""
    document.annotate(verdict)
    try:
        rejected.write(document)
    except FormatError as error:
        metadata = {**verdict, "error": f"{error.what}: {error.got}"}
        rejected.write(Document(shorten(document.id), "", shorten(document.url), metadata))


def _count_kinds(document: Document, outcome: str, counters: Counters) -> None:
    """Count a document under its kinds of content, if this job or an earlier one has noted them."""
    kinds = document.metadata.get(KINDS_KEY)
    for kind in kinds if isinstance(kinds, list) else ():
        if kind in CONTENT_KINDS:
            counters.add(f"content/{kind}/{outcome}", 1)


def _make_names_unique(blocks: Sequence[Block]) -> None:
    """Number blocks of the same kind, so that their counters differ."""
    seen: dict[str, int] = {}
    for block in blocks:
        seen[block.name] = seen.get(block.name, 0) + 1
        if seen[block.name] > 1:
            block.name = f"{block.name}_{seen[block.name]}"


def pieces_of(task: Task, name: str) -> tuple[Piece, ...]:
    """Pieces of the named input, or of the only one.

    Raises:
        InputError: the job has no such input.
        ConfigError: the job has several inputs and none is named.
    """
    inputs = task.shard.inputs
    if name in inputs:
        return task.inputs(name)
    if name:
        raise InputError("no such input", where=task.job.name, expected=" ".join(inputs), got=name)
    if len(inputs) != 1:
        raise ConfigError(
            "the input to read is ambiguous",
            where=task.job.name,
            got=" ".join(inputs) or "no input",
            fix="--set jobs.JOB.config.reader.input=NAME, one of these",
        )
    return task.inputs(next(iter(inputs)))


@dataclass(kw_only=True)
class Samples:
    """Example documents for the report."""

    kept: list[dict[str, str]] = field(default_factory=list)
    """Documents that reached the end."""
    rejected: list[dict[str, str]] = field(default_factory=list)
    """Documents dropped on the way, a few per reason."""
    reasons: dict[str, int] = field(default_factory=dict)
    """Samples per reason."""
    removals: Rules | None = None
    """The run's own; a document that they match is no sample."""

    def _may_show(self, document: Document) -> bool:
        return self.removals is None or not self.removals.match(document)

    def keep(self, document: Document) -> None:
        """Consider a kept document."""
        if len(self.kept) < _MAX_KEPT and self._may_show(document):
            self.kept.append(excerpt(document, ""))

    def reject(self, document: Document, block: str, reason: str) -> None:
        """Consider a dropped document."""
        note = f"{block}: {reason}"
        has_room = len(self.rejected) < _MAX_REJECTS and self.reasons.get(note, 0) < _MAX_PER_REASON
        if has_room and self._may_show(document):
            self.reasons[note] = self.reasons.get(note, 0) + 1
            self.rejected.append(excerpt(document, note))


def excerpt(document: Document, note: str) -> dict[str, str]:
    """The start of a document as an item of a report."""
    text = document.text
    shown = text if len(text) <= _EXCERPT else f"{text[:_EXCERPT]} … ({len(text):,} characters)"
    item = {"title": document.url or document.id, "text": shown, "note": note}
    # Half a surrogate pair, which a block may have left, cannot be stored.
    return {key: str(value).encode(errors="replace").decode() for key, value in item.items()}


def _report(task: Task, account: Account, blocks: Sequence[Block], samples: Samples) -> None:
    for block in blocks:
        block.tally.write(task.counters, block.name)
    funnel = [("read", account.documents)] + [(block.name, block.tally.documents_out) for block in blocks]
    task.report.bars("Documents after each block", unit="documents", rows=funnel)
    drops = [
        (f"{block.name}: {reason}", count)
        for block in blocks
        for reason, count in sorted(block.tally.dropped.items(), key=lambda item: (-item[1], item[0]))
    ]
    if drops:
        task.report.bars("Why documents were dropped", unit="documents", rows=drops, by_value=True)
    seconds = [(block.name, round(block.tally.seconds, 3)) for block in blocks]
    task.report.bars("CPU time in each block", unit="s", rows=seconds)
    task.report.texts("Kept documents", items=samples.kept)
    task.report.texts("Dropped documents", items=samples.rejected)
