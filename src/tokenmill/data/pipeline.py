"""The pipeline job: read documents, pass them through blocks, write them to a port.

A block is one step that drops or changes documents, like a ``PipelineStep`` of datatrove. A port is a named
output of a job. ``BlockConfig`` lists the configs of the built-in blocks, and ``BLOCKS`` maps each config to
its block. ``run`` builds the blocks for one shard, and ``block_runner`` runs them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from tokenmill.config.values import added
from tokenmill.data import preloading
from tokenmill.data.block_costs import pipeline_workload
from tokenmill.data.block_inputs import names_of_inputs, pieces_of, with_inputs
from tokenmill.data.block_runner import Samples, excerpt, run_blocks
from tokenmill.data.classifiers.encoder_loading import PACKAGES
from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.by_language import ByLanguage, ByLanguageConfig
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
from tokenmill.data.readers import (
    ReaderConfig,
    account_of,
)
from tokenmill.data.selection.upsample import Upsample, UpsampleConfig
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import FixScope, TokenmillError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.preloads import Preloads
from tokenmill.run_folder.jobs.workload import workload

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


# The decorators describe the job before it runs: its kind, its inputs and outputs, its cost, and what to load
# ahead of the first shard.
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
    if not reader.input:  # by default, the documents are the only input that no block reads
        others = [name for name in task.shard.inputs if name not in names_of_inputs(config.blocks)]
        reader = replace(reader, input=others[0]) if len(others) == 1 else reader
    run_blocks(task, blocks, reader=reader, writer=config.writer)


def _block(config: BlockConfig | CustomBlock, index: int, task: Task, pipeline: PipelineConfig) -> Block:
    """Build a block from its config. An error's suggested fix gets the block's index in the pipeline."""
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
