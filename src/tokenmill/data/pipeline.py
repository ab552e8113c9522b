"""The pipeline job: read documents, pass them through blocks, and write the documents that remain.

    blocks: [{kind: language}, {kind: pii}]        reader ──> Language ──> Pii ──> writer

A block is one step that drops or changes documents, like a ``PipelineStep`` of datatrove. ``builtin_blocks``
lists ours, and a custom block is a user's class. A port is a named output of a job.

``run`` builds the blocks for one shard, and ``block_runner`` runs them.
"""

import functools
import itertools
from dataclasses import dataclass, field, replace

from tokenmill.config.values import added, check_range
from tokenmill.data import preloading
from tokenmill.data.block_costs import pipeline_workload
from tokenmill.data.block_inputs import names_of_inputs, pieces_of, with_inputs
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.builtin_blocks import BLOCKS, BlockConfig
from tokenmill.data.classifiers.encoder_loading import PACKAGES as ENCODER_PACKAGES
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.base import Block, Filter
from tokenmill.data.filters.custom import CustomBlock, block_of, with_kind
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.filters.language import LanguageConfig
from tokenmill.data.filters.mend_text import MendText, MendTextConfig
from tokenmill.data.filters.on_prose import keeping_structure
from tokenmill.data.filters.page_language import (
    CheckedPageLanguage,
    PageLanguageConfig,
    derive_page_config,
)
from tokenmill.data.filters.url import Url, UrlConfig
from tokenmill.data.filters.where import Prefilter, Where, WhereConfig
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.source_columns import find_file_without
from tokenmill.data.task_reading import account_of
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, FixScope, TokenmillError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import Workload, workload

# The manual shows this name in this module.
__all__ = ["account_of"]


@dataclass(frozen=True, kw_only=True)
class PipelineConfig:
    """A pipeline over documents."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    blocks: tuple[BlockConfig | CustomBlock, ...] = ()
    """The blocks that filter or change the documents, in order.

    A path ``input:NAME`` refers to the file of the job's input NAME. A kind with a dot, such as
    ``mine.rules.Short``, names a custom class (see ``data/filters/custom.py``).
    """
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""
    keep_structure: bool = added(False)
    """Keep the code, tables and formulas of Markdown intact.

    ``language``, ``gopher_repetition``, ``gopher_quality``, ``c4_quality`` and ``fineweb_quality`` then judge
    only the prose around them, and ``split`` does not cut them. The block ``structure_quality`` judges them
    instead.
    """
    keep_prose: bool = added(False)
    """Relax the filters for text that an extractor has already cleaned. Needs ``keep_structure``.

    The filters then spare headings, short list items and paragraphs that mention JavaScript or cookies, and
    do not count punctuation as words.
    """
    language_first: bool = added(False)
    """Drop pages in other languages before their extraction, which saves time and may lose a few pages.

    The block ``extract`` must be followed directly by ``language``. A block ``page_language`` with the same
    model and languages then runs before both.
    """
    language_check_share: float = added(0.02)
    """Share of the pages dropped by ``language_first`` that is extracted anyway, to estimate the loss."""
    keep_rows_without_text: bool = added(False)
    """Read a row whose text is null or missing as a document with an empty text, as deduplication does.

    It applies only to a job that reads an input of the recipe.
    """
    prefilter: str = added("")
    """The condition of a later job's ``where`` block. Rows that are sure to fail it skip the blocks.

    The recipe ``documents`` sets it for ``--where``. The blocks must change no column but the text.
    """

    def __post_init__(self) -> None:
        """Set the ``kind`` of each custom block to its class's dotted name, which workers import."""
        object.__setattr__(self, "blocks", tuple(map(with_kind, self.blocks)))
        check_range(self, "language_check_share", at_least=0, at_most=1)
        if self.language_first:
            _find_extraction(self)
        elif self.language_check_share != PipelineConfig.language_check_share:
            raise ConfigError(
                "language_check_share has no effect without language_first",
                where="language_check_share",
                fix="set language_first too, as with --language-first, or remove language_check_share",
            )


def _find_extraction(config: PipelineConfig) -> tuple[int, LanguageConfig]:
    """Return the index of the block that ``language_first`` spares work, and the config of the next block.

    Raises:
        ConfigError: the pipeline has no such pair of blocks, or already tests the language of pages.
    """
    if any(isinstance(block, PageLanguageConfig) for block in config.blocks):
        raise ConfigError(
            "the block page_language already tests the language before the extraction",
            where="language_first",
            fix="remove either language_first or that block",
        )
    for index, (block, next_block) in enumerate(itertools.pairwise(config.blocks)):
        if isinstance(block, ExtractConfig) and isinstance(next_block, LanguageConfig):
            return index, next_block
    raise ConfigError(
        "language_first needs a pipeline that extracts pages and then tests their language",
        where="language_first",
        expected="the block extract, followed directly by the block language",
        got=", ".join(str(getattr(block, "kind", "")) for block in config.blocks) or "no blocks",
        fix="reorder the blocks, or remove language_first",
    )


def _estimate_workload(config: PipelineConfig) -> Workload:
    blocks = list(config.blocks)
    if config.language_first:
        index, language = _find_extraction(config)
        blocks.insert(index, derive_page_config(language))
    return pipeline_workload(blocks, config.reader.input, config.writer, config.reader.format)


def _declare_ports(config: PipelineConfig) -> Ports:
    """Return the job's required inputs, its outputs, and the optional packages that it needs."""
    block_inputs = names_of_inputs(config.blocks)  # such as a blocklist, or the model of a classifier
    has_encoder = any(isinstance(block, EncoderConfig) for block in config.blocks)
    return Ports(
        needs=(config.reader.input, *block_inputs),
        gives=(config.writer.port, config.writer.rejected_port),
        packages=ENCODER_PACKAGES if has_encoder else (),
    )


# The decorators describe the job before it runs. `role` names its kind, `ports` its inputs and outputs,
# `workload` its cost, and `Preloads` what a worker can load ahead of the first shard.
@role("pipeline")
@ports(_declare_ports)
@workload(_estimate_workload)
@Preloads(
    list_modules=preloading.list_modules,
    load_tables=preloading.load_tables,
    load_inputs=preloading.build_word_tables,
)
def run(config: PipelineConfig, task: Task) -> None:
    """Read the shard's documents, run the blocks, and write the kept and the dropped documents.

    Raises:
        InputError: an input file is missing.
        ConfigError: a block's config is invalid.
    """
    blocks = [_build_block(config, index, task) for index in range(len(config.blocks))]
    if config.language_first:
        _insert_page_language(blocks, config, task)
    if config.prefilter:
        blocks.insert(0, Prefilter(WhereConfig(condition=config.prefilter)))
    reader = _resolve_reader(config, task)
    run_blocks(task, blocks, reader=reader, writer=config.writer, selects_rows=config.keep_rows_without_text)


def _insert_page_language(blocks: list[Block], config: PipelineConfig, task: Task) -> None:
    """Insert the block that tests the language of pages before their extraction."""
    index, language_config = _find_extraction(config)
    # The sample shares the pipeline's extraction process. It needs a block `language` of its own, since that
    # block counts the languages that it sees.
    extract = blocks[index]
    language = _build_block(config, index + 1, task)
    assert isinstance(extract, Filter)
    assert isinstance(language, Filter)
    page_config = derive_page_config(with_inputs(language_config, task))
    block = CheckedPageLanguage(page_config, [extract, language], config.language_check_share)
    block.position = index + 1  # its options are those of the block `language`
    blocks.insert(index, block)


def _build_block(config: PipelineConfig, index: int, task: Task) -> Block:
    """Build the block at an index of the pipeline."""
    block: Block
    try:
        block_config = with_inputs(config.blocks[index], task)  # replaces each `input:NAME` with a path
        if isinstance(block_config, EncoderConfig):  # a neural classifier, which runs on the job's resources
            block = EncoderClassifier(block_config, task.job.resources)
        elif isinstance(block_config, ExtractConfig):  # needs the files to distinguish table rows from pages
            block = Extract(block_config, pieces_of(task, _resolve_reader(config, task).input), task)
        elif isinstance(block_config, MendTextConfig):  # needs the files for the same reason
            block = MendText(block_config, pieces_of(task, _resolve_reader(config, task).input))
        elif isinstance(block_config, UrlConfig):  # needs the files for the same reason
            block = Url(block_config, pieces_of(task, _resolve_reader(config, task).input))
        elif isinstance(block_config, WhereConfig):
            block = Where(block_config, functools.partial(find_file_without, task))
        elif type(block_config) in BLOCKS:
            block = BLOCKS[type(block_config)](block_config)
        else:
            block = block_of(block_config)  # wraps a custom block
    except TokenmillError as error:
        error.scope_fix(FixScope(block=index))  # so that the `--set` in the message names this block
        raise
    if config.keep_structure:
        block = keeping_structure(block, block_config, keep_prose=config.keep_prose)
    block.position = index
    return block


def _resolve_reader(config: PipelineConfig, task: Task) -> ReaderConfig:
    """Return the reader's options with the name of its input filled in.

    By default the reader takes the only input that no block uses.
    """
    if config.reader.input:
        return config.reader
    block_inputs = names_of_inputs(config.blocks)
    other_inputs = [name for name in task.shard.inputs if name not in block_inputs]
    if len(other_inputs) == 1:
        return replace(config.reader, input=other_inputs[0])
    return config.reader
