"""The built-in blocks of a pipeline.

``BLOCKS`` maps the class of each config to the class of its block. ``BlockConfig`` lists the same configs,
because a type checker cannot derive a union from a mapping. A test checks that the two agree.
"""

from collections.abc import Callable, Mapping
from typing import Any

from tokenmill.data.decontaminate import Decontaminate, DecontaminateConfig
from tokenmill.data.extract import Extract, ExtractConfig
from tokenmill.data.filters.base import Block
from tokenmill.data.filters.by_language import ByLanguage, ByLanguageConfig
from tokenmill.data.filters.c4_bad_words import C4BadWords, C4BadWordsConfig
from tokenmill.data.filters.c4_quality import C4Paragraphs, C4ParagraphsConfig, C4Quality, C4QualityConfig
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
from tokenmill.data.filters.encoder import EncoderClassifier, EncoderConfig
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.filters.mend_text import MendText, MendTextConfig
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
from tokenmill.data.filters.where import Where, WhereConfig
from tokenmill.data.selection.upsample import Upsample, UpsampleConfig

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
    | WhereConfig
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
    WhereConfig: Where,
}
