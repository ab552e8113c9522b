"""The block ``perplexity``, which scores texts with a KenLM language model and filters by the score.

It follows Wenzek et al. 2020, "CCNet", arXiv 1911.00359, sections 3.3 and 4. CCNet uses a 5-gram model of
Wikipedia with modified Kneser-Ney smoothing, and computes the perplexity over all lines of a document. Its
buckets head, middle and tail are thirds of the corpus.

KenLM: Heafield 2011, "KenLM: Faster and Smaller Language Model Queries". ``data.trained.train_kenlm`` trains
a model.
"""

import functools
import importlib.util
import re
import sys
import unicodedata
from dataclasses import dataclass
from typing import Any, Literal

from tokenmill import storage
from tokenmill.base.extras import optional
from tokenmill.data.classifiers.fasttext_model import local_file
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.text.character_map import CharacterMap
from tokenmill.data.text.plain import plain_of
from tokenmill.errors import ConfigError, InputError, MissingExtraError

BUCKETS = ("head", "middle", "tail")
_DIGIT = re.compile(r"\d")
_CONTROLS = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f]")  # without the line end
_BLANK = re.compile(r"[^\S\n]")
_PUNCTUATION = str.maketrans(
    dict(zip("，。、∶：？！（）；–～’━〈〉【】％►´", ",.,::?!();-~'-<>[]%-'", strict=True))
    | dict.fromkeys("„”“«»１」「《》", '"')
    | {"—": " - ", "．": ". ", "…": "..."}
)


@dataclass(frozen=True, kw_only=True)
class PerplexityConfig:
    """Settings of the perplexity filter."""

    kind: Literal["perplexity"] = "perplexity"
    """Block type."""
    model_path: str
    """Path of a KenLM model, .arpa or .bin. A local binary model is shared by all processes."""
    normalise: bool = True
    """Normalise as CCNet does: lower case, no accents, digits as 0, plain punctuation."""
    sentencepiece_path: str = ""
    """Path of the SentencePiece model that the language model was trained with.

    If empty, words are split at whitespace.
    """
    head_below: float = 0.0
    """Texts below this perplexity are in the bucket ``head``.

    If this and ``tail_above`` are both 0, there are no buckets.
    """
    tail_above: float = 0.0
    """Texts at or above this perplexity are in the bucket ``tail``."""
    keep: tuple[Literal["head", "middle", "tail"], ...] = ()
    """Buckets to keep. If empty, all are kept."""
    min_perplexity: float = 0.0
    """Minimum perplexity to keep. Texts with a very low perplexity are boilerplate."""
    max_perplexity: float = 0.0
    """Maximum perplexity to keep. 0 means no limit."""


class Perplexity(Filter, takes_batches=True):
    """Annotates ``perplexity`` and ``perplexity_bucket``, and filters by both."""

    def __init__(self, config: PerplexityConfig) -> None:
        super().__init__(config.kind)
        if (config.keep and not config.tail_above) or config.head_below > config.tail_above:
            raise ConfigError(
                "the perplexity buckets need head_below and tail_above, in ascending order",
                where=config.kind,
                expected="0 < head_below <= tail_above",
                got=f"head_below {config.head_below}, tail_above {config.tail_above}",
            )
        self._config = config
        self._model = load_kenlm(config.model_path)
        self._pieces = _load_sentencepiece(config.sentencepiece_path) if config.sentencepiece_path else None
        self._characters = _build_character_map(normalise=config.normalise, splits_words=self._pieces is None)

    def judge(self, document: Document) -> str | None:
        """Store the text's perplexity and bucket, and filter by them. A text without words is dropped."""
        config = self._config
        value = self.perplexity(plain_of(document).text)
        if value is None:
            return "no_words"
        document.annotate({"perplexity": round(value, 2)})
        if config.tail_above:
            # The index is the number of thresholds that the perplexity reaches.
            bucket = BUCKETS[(value >= config.head_below) + (value >= config.tail_above)]
            document.annotate({"perplexity_bucket": bucket})
            if config.keep and bucket not in config.keep:
                return f"bucket_{bucket}"
        if value < config.min_perplexity:
            return "perplexity_too_low"
        return "perplexity_too_high" if config.max_perplexity and value > config.max_perplexity else None

    def perplexity(self, text: str) -> float | None:
        """Return a text's perplexity, ``10 ** (-score / words)``, over all its lines.

        Line ends count as words. Returns None for a text without words.
        """
        lines, num_words = self._prepare_lines(text)
        num_words += len(lines)
        total = 0.0
        for score in map(self._model.score, lines):  # with the start and the end of a sentence
            total += score
        # The exponent is capped so that the power does not overflow a float.
        return float(10 ** min(-total / num_words, 300.0)) if num_words else None

    def _prepare_lines(self, text: str) -> tuple[list[bytes], int]:
        """Return the lines that have words, as UTF-8 with spaces between them, and the number of words."""
        if self._config.normalise and "Σ" in text:
            text = text.lower()  # the lower case of this one letter depends on its place in the word
        if self._pieces is None:
            data = self._characters.apply(text)
            return list(filter(bytes.strip, data.split(b"\n"))), len(data.split())
        if self._config.normalise:
            text = "\n".join(line.strip() for line in text.split("\n"))
        lines = self._characters.apply(text).decode().split("\n")
        pieces = [self._pieces.encode(line, out_type=str) for line in lines]
        return [" ".join(words).encode() for words in pieces if words], sum(map(len, pieces))


@functools.cache
def _build_character_map(*, normalise: bool, splits_words: bool) -> CharacterMap:
    """Build the map that prepares a text for KenLM or, without ``splits_words``, for SentencePiece."""

    def rewrite(text: str) -> str:
        if normalise:
            text = _normalise_characters(text)
        text = text.encode("utf-8", "replace").decode().replace("\0", " ")
        return _BLANK.sub(" ", text) if splits_words else text  # KenLM splits only at ASCII whitespace

    return CharacterMap(rewrite)


def normalise_line(line: str) -> str:
    """Normalise a line as CCNet does.

    >>> normalise_line(" Café 1,024… “Yes” ")
    'cafe 0,000... "yes"'
    """
    return _normalise_characters(line.strip())


def _normalise_characters(text: str) -> str:
    text = _DIGIT.sub("0", text.lower())
    if not text.isascii():
        decomposed = unicodedata.normalize("NFD", text)
        text = "".join(letter for letter in decomposed if unicodedata.category(letter) != "Mn")
        text = text.translate(_PUNCTUATION)
    return _CONTROLS.sub("", text)


@functools.lru_cache(maxsize=2)
def load_kenlm(url: str) -> Any:
    """Load a KenLM model, once per process. Processes share the memory of a local binary model.

    Raises:
        InputError: the model is missing or unreadable.
    """
    if not storage.exists(url):
        raise InputError(
            "the KenLM model is missing",
            where=url,
            expected="a language model, .arpa or .bin",
            fix="--set jobs.JOB.config.blocks.N.model_path=FILE; the entry "
            "tokenmill.data.trained.train_kenlm.run trains one",
        )
    if sys.version_info >= (3, 13) and importlib.util.find_spec("kenlm") is None:
        raise MissingExtraError(
            "the package kenlm is not installed, and its release 0.3 does not compile for this Python",
            where="perplexity",
            expected="Python 3.11 or 3.12",
            got=f"Python {sys.version.split()[0]}",
            fix="python3.12 -m venv FOLDER, and install tokenmill there with the `classifiers` extra",
        )
    kenlm = optional("kenlm", "perplexity", "classifiers")
    config = kenlm.Config()
    config.load_method = kenlm.LoadMethod.LAZY  # maps the file instead of copying it
    config.show_progress = False
    try:
        with local_file(url) as path:
            return kenlm.Model(path, config)
    except (OSError, RuntimeError, ValueError) as error:
        raise InputError("the KenLM model is not readable", where=url, got=str(error)) from error


@functools.lru_cache(maxsize=2)
def _load_sentencepiece(url: str) -> Any:
    if not storage.exists(url):
        raise InputError(
            "the SentencePiece model is missing",
            where=url,
            fix="--set jobs.JOB.config.blocks.N.sentencepiece_path=FILE",
        )
    sentencepiece = optional("sentencepiece", "perplexity over subwords")
    stored = storage.read_bytes(url)
    try:
        if not stored:  # SentencePiece would accept an empty file
            raise RuntimeError("the file is empty")
        return sentencepiece.SentencePieceProcessor(model_proto=stored)
    except RuntimeError as error:
        raise InputError("the SentencePiece model is not readable", where=url, got=str(error)) from error
