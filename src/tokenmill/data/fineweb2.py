"""The FineWeb2 jobs for one language: language identification with GlotLID, then filtering.

FineWeb2 tuned the thresholds of its filters for each language with a particular word splitter (word
tokenizer). Where tokenmill lacks that splitter, this module picks a substitute, and warns or refuses.

Penedo et al. 2025, arXiv 2506.20920. GlotLID: Kargaran et al. 2023, arXiv 2310.16248.
"""

import logging
from dataclasses import dataclass, field, replace

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.config.values import Place, check_range, unknown
from tokenmill.data.block_costs import pipeline_workload
from tokenmill.data.block_runner import run_blocks
from tokenmill.data.classifiers.fasttext_model import read_labels
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.filters.fineweb2_languages import rules_of
from tokenmill.data.filters.fineweb_quality import FineWebQuality, FineWebQualityConfig
from tokenmill.data.filters.gopher_quality import GopherQuality, GopherQualityConfig
from tokenmill.data.filters.gopher_repetition import GopherRepetition, GopherRepetitionConfig
from tokenmill.data.filters.language import Language, LanguageConfig
from tokenmill.data.readers import ReaderConfig
from tokenmill.data.words import languages
from tokenmill.data.writers import WriterConfig
from tokenmill.errors import ConfigError, InputError, MissingExtraError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

_GLOTLID = "cis-lmu/glotlid"
_GLOTLID_FILE = "model_v3.bin"
_CODE_OF_SPLITTER = {languages.UNICODE: "und", languages.JIEBA: languages.JIEBA} | {
    name: code for code, name in reversed(languages.SEGMENTATION.items())
}
"""Maps each of our word splitters to a language code that selects it in a filter's config."""
_POOR_SUBSTITUTES = {
    "kiwi": languages.UNICODE,
    "botok": languages.UNICODE,
    "pyidaungsu": "burmese",
    "stanza:lzh": languages.JIEBA,
}
"""Maps each splitter that we lack, and that does not split at spaces, to our nearest one.

The nearest splitter finds quite different words, so the tuned thresholds do not fit it.
"""
_FILTERS = (GopherRepetitionConfig(), FineWebQualityConfig(), GopherQualityConfig())
_ANY_WORD_LENGTH = 1000  # a limit on the mean word length that is high enough to turn the rule off

_Configs = tuple[GopherRepetitionConfig, FineWebQualityConfig, GopherQualityConfig]


def _setting(place: Place, key: str) -> str:
    """Return the ``--set`` option for a config key, without a value, for use in a fix."""
    return f"--set {'.'.join(place.at(key).path)}"


@dataclass(frozen=True, kw_only=True)
class FineWeb2LanguageConfig:
    """Language identification of FineWeb2."""

    language: str = ""
    """Language to keep, as ISO 639-3 and a script: ``deu_Latn``, ``cmn_Hani``. Required."""
    model_path: str = ""
    """Path of a fastText language model. Empty: GlotLID, downloaded once from the Hugging Face Hub."""
    label: str = ""
    """The model's name for the language, such as ``de`` in lid.176; empty: ``language``."""
    threshold: float | None = None
    """Minimum language score to keep a document, from 0 to 1.

    If null, FineWeb2's threshold is used, which is tuned for GlotLID.
    """
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""

    def __post_init__(self) -> None:
        check_range(self, "threshold", at_least=0, at_most=1)

    def check_files(self, place: Place) -> None:
        """Check the language when a recipe is read, and download GlotLID unless a model is given.

        Raises:
            ConfigError: the language is missing or unknown, or the model lacks it.
            InputError: the model cannot be downloaded or read.
        """
        if not self.language:
            fix = f"{_setting(place, 'language')}=deu_Latn, or another ISO 639-3 code with its script"
            raise ConfigError("no language is given", where=str(place.at("language")), fix=fix)
        rules_of(self.language, str(place.at("language")))
        path = self.model_path or _glotlid(place)
        label = self.label or self.language
        if not storage.is_local(path):
            return
        labels = read_labels(path).labels
        if label not in labels:
            raise ConfigError(
                f"the model does not know the language {label!r}",
                where=path,
                got=f"{len(labels)} labels, such as {' '.join(labels[:8])}",
                fix=f"{_setting(place, 'label')}=LABEL, the model's name for {self.language}",
            )


def _glotlid(place: Place) -> str:
    """Return the path of GlotLID in the Hugging Face cache, downloading the model if needed."""
    hub = optional("huggingface_hub", "the download of GlotLID", extra="remote")
    if isinstance(cached := hub.try_to_load_from_cache(_GLOTLID, _GLOTLID_FILE), str):
        return cached
    try:
        return str(hub.hf_hub_download(_GLOTLID, _GLOTLID_FILE))
    except Exception as error:  # the client's errors have no common base, and differ between its versions
        raise InputError(
            "GlotLID cannot be downloaded",
            where=f"hf://{_GLOTLID}/{_GLOTLID_FILE}",
            got=f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}",
            fix=f"copy it from a machine that reaches the Hub: {_setting(place, 'model_path')}=FILE",
        ) from error


class _Likeliest(Language, takes_batches=True):
    """Keeps a document only if the wanted language has the top score and reaches the threshold.

    For that language, the metadata gets FineWeb2's code, such as ``deu_Latn``, instead of the model's label.
    """

    def __init__(self, config: LanguageConfig, code: str) -> None:
        super().__init__(config)
        self._code = code

    def judge(self, document: Document) -> str | None:
        reason = super().judge(document)
        if document.metadata["language"] not in self._config.languages:
            return "other_language"
        document.annotate({"language": self._code})
        return reason


@dataclass(frozen=True, kw_only=True)
class FineWeb2FilterConfig:
    """Heuristic filters of FineWeb2."""

    language: str = ""
    """Language whose thresholds and stop words apply, such as ``deu_Latn``. Required."""
    word_splitter: str = ""
    """``spacy:CODE``, ``unicode``, ``english``, ``jieba``, ``chinese``, ``japanese``, ``thai``, ``khmer``,
    ``lao`` or ``burmese``; empty: the one that the thresholds were tuned with."""
    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Reader options."""
    writer: WriterConfig = field(default_factory=WriterConfig)
    """Output ports and format."""

    def check_files(self, place: Place) -> None:
        """Check the language and its word splitter when a recipe is read.

        Logs a warning if a substitute replaces the splitter that FineWeb2 used.

        Raises:
            ConfigError: the language or the splitter is unknown, or tokenmill has no suitable splitter.
            MissingExtraError: the word splitter's package is not installed.
        """
        splitter = _splitter_of(self, place)
        if splitter not in (languages.UNICODE, languages.ENGLISH):
            _load(splitter, place)
        if not self.word_splitter:
            warn_of_substitute(self.language, logging.getLogger(__name__))


def warn_of_substitute(code: str, log: logging.Logger) -> None:
    """Warn if we lack the word splitter that a language's thresholds were tuned with."""
    original_splitter = rules_of(code).word_splitter
    if _is_supported(original_splitter):
        return
    effect = "words are split at Unicode's word boundaries instead, so some decisions differ from FineWeb2's"
    if original_splitter in _POOR_SUBSTITUTES:
        effect = "the rules on stop words, word lengths and n-grams are off, so more documents are kept"
    what = "the thresholds of %s were tuned with the word splitter %s, which tokenmill lacks; %s"
    log.warning(what, code, original_splitter, effect)


def _load(splitter: str, place: Place) -> None:
    """Load a word splitter. If spaCy is missing, also suggest the ``unicode`` splitter."""
    try:
        languages.segmenter(splitter)
    except MissingExtraError as error:
        if not splitter.startswith(languages.SPACY_PREFIX):
            raise
        setting = _setting(place, "word_splitter")
        fix = f"{error.fix}; or accept slightly different filter decisions: {setting}=unicode"
        raise MissingExtraError(error.what, where=error.where, fix=fix) from error


def _is_supported(splitter: str) -> bool:
    return splitter in _CODE_OF_SPLITTER or splitter.startswith(languages.SPACY_PREFIX)


def _splitter_of(config: FineWeb2FilterConfig, place: Place) -> str:
    """Return the name of the word splitter to use, or raise if no suitable one exists."""
    original_splitter = rules_of(config.language, str(place.at("language"))).word_splitter
    if config.word_splitter:
        if not _is_supported(config.word_splitter):
            known = [*_CODE_OF_SPLITTER, f"{languages.SPACY_PREFIX}CODE"]
            raise unknown("word splitter", config.word_splitter, known, place.at("word_splitter"))
        return config.word_splitter
    if original_splitter in _POOR_SUBSTITUTES:
        raise ConfigError(
            f"the thresholds of {config.language} need the word splitter {original_splitter}, "
            "which tokenmill lacks",
            where=str(place.at("language")),
            fix=f"{_setting(place, 'word_splitter')}={_POOR_SUBSTITUTES[original_splitter]} "
            "splits words differently, and may drop good documents",
        )
    return original_splitter if _is_supported(original_splitter) else languages.UNICODE


def filters_of(config: FineWeb2FilterConfig) -> list[Filter]:
    """Build the three filters for a language, in FineWeb2's order.

    Raises:
        ConfigError: the language is unknown, or we have no fitting word splitter.
    """
    repetition, lines, quality = _configs_of(config)
    return [GopherRepetition(repetition), FineWebQuality(lines), GopherQuality(quality)]


def _configs_of(config: FineWeb2FilterConfig) -> _Configs:
    splitter = _splitter_of(config, Place("config"))
    language = _CODE_OF_SPLITTER.get(splitter, splitter)
    rules = rules_of(config.language)
    return (
        replace(rules.repetition, language=language),
        replace(rules.lines, language=language),
        replace(rules.quality, language=language),
    )


def choose_filters(code: str) -> _Configs:
    """Return the configs of FineWeb2's three filters for a recipe's ``language`` option.

    If our nearest word splitter finds quite different words than FineWeb2's, the thresholds on words would
    drop good documents. The rules on n-grams, word lengths, alphabetic words and stop words are then turned
    off.
    """
    poor_substitute = _POOR_SUBSTITUTES.get(rules_of(code).word_splitter, "")
    repetition, lines, quality = _configs_of(
        FineWeb2FilterConfig(language=code, word_splitter=poor_substitute)
    )
    if not poor_substitute:
        return repetition, lines, quality
    any_word_length = replace(quality, min_mean_word_length=0, max_mean_word_length=_ANY_WORD_LENGTH)
    return (
        replace(repetition, top_ngrams=(), duplicate_ngrams=()),
        replace(lines, max_newline_ratio=FineWebQualityConfig().max_newline_ratio),
        replace(any_word_length, min_alphabetic_ratio=0.0, min_stop_words=0),
    )


def _ports(config: FineWeb2LanguageConfig | FineWeb2FilterConfig) -> Ports:
    return Ports(needs=(config.reader.input,), gives=(config.writer.port, config.writer.rejected_port))


@role("documents")
@ports(_ports)
@workload(lambda config: pipeline_workload([LanguageConfig()], config.reader.input, config.writer))
def run_language(config: FineWeb2LanguageConfig, task: Task) -> None:
    """Keep the documents whose top language is the wanted one, with a high enough score.

    Raises:
        ConfigError: the language is unknown, or the model lacks it.
        InputError: the model cannot be downloaded or read.
    """
    rules = rules_of(config.language)
    settings = LanguageConfig(
        model_path=config.model_path or _glotlid(Place("recipe", ("jobs", task.job.name, "config"))),
        languages=(config.label or config.language,),
        threshold=rules.min_score if config.threshold is None else config.threshold,
    )
    run_blocks(task, [_Likeliest(settings, config.language)], reader=config.reader, writer=config.writer)


@role("documents")
@ports(_ports)
@workload(lambda config: pipeline_workload(_FILTERS, config.reader.input, config.writer))
def run_filter(config: FineWeb2FilterConfig, task: Task) -> None:
    """Drop documents by the rules of Gopher and FineWeb, with the thresholds of their language.

    Raises:
        ConfigError: the language is unknown, or we have no fitting word splitter.
    """
    run_blocks(task, filters_of(config), reader=config.reader, writer=config.writer)
