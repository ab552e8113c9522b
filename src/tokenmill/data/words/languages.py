"""Choose and load the word segmenter for a language.

A ``Lexicon`` gets its segmenter from here, and filters use ``check_code`` to validate their language options.
The default is Unicode's word segmentation (Unicode Standard Annex 29), which needs spaces between words.
Scripts without spaces are split with a dictionary or, for Burmese, into syllables. In place of a language,
``spacy:CODE`` selects spaCy's own tokenizer for that language, and ``jieba`` selects that package's words for
Chinese.
"""

import contextlib
import functools
import re
import warnings
from collections.abc import Callable, Iterable

from tokenmill.base.environment import use_variable, variable
from tokenmill.base.extras import optional
from tokenmill.data.text.caching import cache_short
from tokenmill.data.words.rules import pieces
from tokenmill.errors import ConfigError

ENGLISH = "english"
UNICODE = "unicode"
SPACY_PREFIX = "spacy:"
JIEBA = "jieba"
DEFAULT = "en"
"""The language that is assumed for a document whose metadata has none."""

SEGMENTATION: dict[str, str] = {
    "en": ENGLISH,  # spaCy's rules for English, to which the published thresholds are calibrated
    "zh": "chinese",  # rjieba: a dictionary and a hidden Markov model
    "yue": "chinese",
    "wuu": "chinese",
    "ja": "japanese",  # sudachipy with its small dictionary, shortest units
    "th": "thai",  # pythainlp: newmm, a dictionary
    "km": "khmer",  # khmer-nltk: conditional random field
    "lo": "lao",  # laonlp: a dictionary
    "my": "burmese",  # syllables, by rule
}
"""The segmentation for each language code (ISO 639-1, or else 639-3). All others use ``unicode``."""
LONGER_CODES: dict[str, str] = {
    "eng": "en",
    "zho": "zh",
    "cmn": "zh",
    "jpn": "ja",
    "tha": "th",
    "khm": "km",
    "lao": "lo",
    "mya": "my",
}
"""Maps the three-letter codes of the languages in ``SEGMENTATION`` to their two-letter codes."""
_SCRIPT_PATTERNS = {
    "zh": "[\u3400-\u9fff]",
    "ja": "[\u3041-\u30ff\u3400-\u9fff]",
    "th": "[\u0e00-\u0e7f]",
    "lo": "[\u0e80-\u0eff]",
    "my": "[\u1000-\u109f]",
    "km": "[\u1780-\u17ff]",
}
"""The usual letters of each language that is written without spaces."""
_TWO_LETTERS = """
aa ab ae af ak am an ar as av ay az ba be bg bh bi bm bn bo br bs ca ce ch co cr cs cu cv cy da de dv dz ee
el en eo es et eu fa ff fi fj fo fr fy ga gd gl gn gu gv ha he hi ho hr ht hu hy hz ia id ie ig ii ik io is
it iu ja jv ka kg ki kj kk kl km kn ko kr ks ku kv kw ky la lb lg li ln lo lt lu lv mg mh mi mk ml mn mr ms
mt my na nb nd ne ng nl nn no nr nv ny oc oj om or os pa pi pl ps pt qu rm rn ro ru rw sa sc sd se sg sh si
sk sl sm sn so sq sr ss st su sv sw ta te tg th ti tk tl tn to tr ts tt tw ty ug uk ur uz ve vi vo wa wo xh
yi yo za zh zu
"""
"""All codes of ISO 639-1, plus the withdrawn ``bh`` and ``sh``, which models still predict."""

_SYLLABLE = re.compile(
    "(?<!\u1039)(?=[\u1000-\u1021](?![\u103a\u1039])|[\u1023-\u102a\u103f\u1040-\u104f])|(?<=[\u104a\u104b])"
)
"""Matches the boundaries between Burmese syllables."""
_JOINED = re.compile(r"[A-Za-z0-9]+(?:[._-][A-Za-z0-9]+)+%?")
_JOINED_PART = re.compile(r"[A-Za-z0-9]+(?:\.[0-9]+)?%?|.")
_MAX_SUDACHI_CHARACTERS = 10_000  # per call: at most 40,000 bytes of UTF-8
_MAX_SPACY_CHUNKS = 1 << 18  # in the cache
Segmenter = Callable[[str], Iterable[str]]


def check_code(code: str, where: str) -> None:
    """Validate a language code, since a typo would silently select the default segmentation.

    Args:
        code: an ISO 639-1 or 639-3 code, optionally with a script or region. It may also be
            ``spacy:CODE``, ``jieba`` or empty.
        where: the config key to name in the error.

    Raises:
        ConfigError: the code is unknown. Any three-letter code is accepted, as there are 7,900.
    """
    first = re.split("[-_]", code.removeprefix(SPACY_PREFIX), maxsplit=1)[0].lower()
    if code in (JIEBA, f"{SPACY_PREFIX}xx"):  # xx: spaCy's rules for any language
        return
    if code and first not in _TWO_LETTERS.split() and not re.fullmatch("[a-z]{3}", first):
        raise ConfigError(
            f"unknown language {code!r}",
            where=where,
            expected="an ISO 639 code, such as en or zh; zh-Hant and eng_Latn are accepted too",
        )


@functools.lru_cache(maxsize=4096)
def segmentation_of(language: str) -> str:
    """Return the name of the segmentation for a language code, ignoring its script and region.

    >>> segmentation_of("zh-Hant"), segmentation_of("eng_Latn"), segmentation_of("de")
    ('chinese', 'english', 'unicode')
    """
    if language == JIEBA or language.startswith(SPACY_PREFIX):
        return language
    code = re.split("[-_]", language.lower(), maxsplit=1)[0]
    return SEGMENTATION.get(LONGER_CODES.get(code, code), UNICODE)


def list_unspaced_languages(text: str) -> list[str]:
    """Return the languages without spaces between words whose letters occur in a text.

    >>> list_unspaced_languages("Say 你好"), list_unspaced_languages("Grüß Gott")
    (['zh', 'ja'], [])
    """
    if text.isascii():
        return []
    return [language for language, pattern in _SCRIPT_PATTERNS.items() if re.search(pattern, text)]


def unicode_words() -> Segmenter:
    """Return a segmenter that splits at Unicode word boundaries and drops whitespace."""
    boundary = optional("regex", "Unicode word segmentation").compile(r"(?V1w)\b")
    return lambda text: [word for word in boundary.split(text) if word.strip()]


def segmenter(segmentation: str) -> Segmenter:
    """Return the segmenter of whole texts for a segmentation name, such as ``chinese`` or ``spacy:de``.

    Raises:
        MissingExtraError: the package that it needs is not installed.
    """
    if segmentation.startswith(SPACY_PREFIX):
        return _load_spacy(segmentation.removeprefix(SPACY_PREFIX))
    return _SEGMENTERS[segmentation]()


def _load_spacy(code: str) -> Segmenter:
    """Return a segmenter that uses spaCy's rules for a language, and caches the split of each chunk."""
    spacy = optional("spacy", f"word splitting with spaCy's rules for {code!r}", extra="spacy")
    try:
        with _importing_pythainlp():  # for Thai
            pipeline = spacy.blank(code)
    except ImportError as error:
        raise ConfigError(
            f"spaCy cannot split the language {code!r}",
            got=str(error),
            fix=f"use {SPACY_PREFIX}xx, spaCy's rules for any language",
        ) from error

    @cache_short(_MAX_SPACY_CHUNKS)
    def split(chunk: str) -> tuple[str, ...]:
        parts = pieces(chunk.encode("utf-8", "replace"))  # spaCy's time is quadratic in a chunk's length
        return tuple(token.text for part in parts for token in pipeline.tokenizer(part))

    def cut(text: str) -> Iterable[str]:
        with pipeline.memory_zone():  # else spaCy keeps every word that it has seen
            return [word for chunk in text.split() for word in split(chunk)]

    return cut


def _load_chinese() -> Segmenter:
    cut: Segmenter = optional("rjieba", "Chinese word segmentation", extra="languages").cut
    return cut


def _load_jieba() -> Segmenter:
    """Return a segmenter that gives the same words as jieba.

    It uses rjieba, which keeps ``2012-01-17`` and ``example.cn`` whole, and then splits such words.
    """
    cut = _load_chinese()

    def segment(text: str) -> Iterable[str]:
        words: list[str] = []
        for word in cut(text):
            if _JOINED.fullmatch(word):
                words += _JOINED_PART.findall(word)
            else:
                words.append(word)
        return words

    return segment


def _load_japanese() -> Segmenter:
    sudachi = optional("sudachipy", "Japanese word segmentation", extra="languages")
    dictionary = sudachi.Dictionary(dict="small")
    mode = sudachi.SplitMode.A
    # Before version 0.7, the method is called `create`.
    splitter = dictionary.tokenizer() if hasattr(dictionary, "tokenizer") else dictionary.create()

    def cut(text: str) -> Iterable[str]:
        for line in text.splitlines():
            for start in range(0, len(line), _MAX_SUDACHI_CHARACTERS):
                piece = line[start : start + _MAX_SUDACHI_CHARACTERS]
                yield from (word.surface() for word in splitter.tokenize(piece, mode))

    return cut


def _importing_pythainlp() -> contextlib.AbstractContextManager[None]:
    """Return a context in which importing PyThaiNLP creates no folder in the home directory.

    The home directory may be read-only.
    """
    if variable("PYTHAINLP_READ_MODE"):  # the variable's older name; setting both is an error
        return contextlib.nullcontext()
    return use_variable("PYTHAINLP_READ_ONLY", "1")


def _load_thai() -> Segmenter:
    with _importing_pythainlp():
        tokenize = optional("pythainlp.tokenize", "Thai word segmentation", extra="languages").word_tokenize
    return lambda text: tokenize(text, engine="newmm-safe", keep_whitespace=False)


def _load_khmer() -> Segmenter:
    with warnings.catch_warnings(action="ignore"):  # Python warns when it compiles the package's source
        tokenize = optional("khmernltk", "Khmer word segmentation", extra="languages").word_tokenize
    return lambda text: tokenize(text, return_tokens=True)


def _load_lao() -> Segmenter:
    with _importing_pythainlp():
        cut: Segmenter = optional("laonlp.tokenize", "Lao word segmentation", extra="languages").word_tokenize
    return cut


def _load_burmese() -> Segmenter:
    """Return a segmenter that splits Burmese into syllables.

    A syllable starts at a consonant. A consonant that is stacked or has the vowel-killer sign ends a syllable
    instead.
    """
    return _SYLLABLE.split


_SEGMENTERS: dict[str, Callable[[], Segmenter]] = {
    "chinese": _load_chinese,
    JIEBA: _load_jieba,
    "japanese": _load_japanese,
    "thai": _load_thai,
    "khmer": _load_khmer,
    "lao": _load_lao,
    "burmese": _load_burmese,
}
