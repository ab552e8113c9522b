"""Speed up datatrove's stock blocks without changing their results.

tokenmill applies this to the steps of a user's datatrove script (``datatrove.ranks``,
``datatrove.script_run``).

    step ──> assess ──> unmodified, English, of a verified release? ──> speed_up gives it a CachedSplitter
                                       │ no
                                       └─> it stays as it is, with a reason

These blocks spend most of their time splitting words with spaCy, which ``splitting`` largely avoids.
``filters`` and ``ngrams`` replace the slowest loops that remain. A block keeps its class, statistics and
exclusion writer. Each ``_find_…`` function returns a reason not to touch a step, or "" if it has none.

The filters of ``tokenmill.data.filters`` would not give the same results: they normalise white space, cut
very long words, and compare n-grams by hashes alone.

``tools.compare.datatrove_blocks`` compares each block with its stock form.

>>> assess(print)
BlockVerdict(name='print', replaced=False, reason='')
"""

import functools
import hashlib
import importlib
import importlib.metadata
import inspect
import sys
from dataclasses import dataclass
from typing import Any

from tokenmill.data.datatrove_blocks.filters import FILTERS, replace_patterns
from tokenmill.data.datatrove_blocks.splitting import CachedSplitter, WordCache

COMPARED = {
    "datatrove": ("0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.10.1"),
    "spacy": tuple(f"3.8.{patch}" for patch in (2, 3, 4, 6, 7, 8, 9, 10, 11, 13, 14, 15, 16, 17, 18, 21)),
}
"""Package -> the releases with which ``python -m tools.compare.datatrove_blocks --any-release`` passed."""
_ENGLISH = ("en", "eng", "en_Latn", "eng_Latn")
_TOKENIZERS = "datatrove.utils.word_tokenizers"
_SOURCES = {
    _TOKENIZERS: ("2714a5950876", "d268f1dabda6", "f4a6e5f073ea"),
    "datatrove.pipeline.filters.gopher_repetition_filter": ("ec6dca8b6b5b", "53ce61a19ab7"),
    "datatrove.pipeline.filters.gopher_quality_filter": ("b29d948b77c4", "d19da6f61a50"),
    "datatrove.pipeline.filters.c4_filters": ("25aa5694320a", "755365b25a27", "0338ade21188"),
}
"""Maps each datatrove module whose code we replace to its source digests in those releases.

The version number is not enough, because a fork keeps it.
"""
_DEFAULT_RULES = "2d439c4434b6"
"""Digest of spaCy's English patterns and special cases, on which the shortcuts of ``splitting`` rely."""
_BLOCKS = {
    "GopherRepetitionFilter": ("language",),
    "GopherQualityFilter": ("language",),
    "C4QualityFilter": ("language",),
    "FineWebQualityFilter": ("language",),
    "MinhashDedupSignature": ("word_tokenizer",),
    "SentenceDedupSignature": ("tokenizer",),
    "SentenceDedupFilter": ("tokenizer", "language"),
    "WordStats": ("language",),
    "SentenceStats": ("language",),
}
"""Block -> the attributes that select its splitter. datatrove accepts a splitter in place of a language."""
_HELPERS = (
    "load_word_tokenizer",
    "split_into_parts",
    "split_into_sentences",
    "split_into_words",
    "strip_strings",
    "get_n_grams",
    "find_top_duplicate",
    "find_all_duplicate",
)
"""The functions of datatrove that we replace, or whose behaviour we rely on."""


@dataclass(frozen=True)
class BlockVerdict:
    """The decision whether a step of a datatrove pipeline gets the faster word splitter."""

    name: str
    """Name of the step's class, or of the function."""
    replaced: bool
    """Whether the step gets the faster splitter."""
    reason: str = ""
    """The reason for not replacing the splitter. Empty if it is replaced, or if no faster form exists."""


def assess(step: Any) -> BlockVerdict:
    """Return what ``speed_up`` would do with a step, without changing the step or loading spaCy."""
    step_class = type(step)
    for base in step_class.__mro__:
        if base.__name__ in _BLOCKS and base.__module__.startswith("datatrove.pipeline."):
            if base is not step_class:
                return BlockVerdict(step_class.__name__, False, f"it is a subclass of {base.__name__}")
            reason = (
                _find_other_release()
                or _find_patch(step)
                or _find_other_splitter(step)
                or _find_other_defaults()
                or _find_odd_ngrams(step)
            )
            return BlockVerdict(step_class.__name__, not reason, reason)
    return BlockVerdict(step.__name__ if inspect.isroutine(step) else step_class.__name__, False)


def speed_up(step: Any) -> BlockVerdict:
    """Give a step the faster splitter, in place, if its results stay the same."""
    verdict = assess(step)
    if verdict.replaced:
        for attribute in _BLOCKS[verdict.name]:
            splitter = _load_splitter(step, attribute)
            if not isinstance(splitter, CachedSplitter):
                setattr(step, attribute, CachedSplitter(splitter, _shared_cache()))
        if verdict.name in FILTERS:
            replace_patterns(step)
            step.filter = functools.partial(FILTERS[verdict.name], step)
    return verdict


def preload_splitter() -> None:
    """Import spaCy and build the splitter's rules now, so that forked workers inherit them.

    This takes several seconds.
    """
    if not _find_other_release():
        _shared_cache().split("word")


def _load_splitter(step: Any, attribute: str) -> Any:
    value = getattr(step, attribute)
    return (
        importlib.import_module(_TOKENIZERS).load_word_tokenizer(value) if isinstance(value, str) else value
    )


@functools.cache
def _shared_cache() -> WordCache:
    """Return the process's word cache, which all blocks and ranks share."""
    tokenizers = importlib.import_module(_TOKENIZERS)
    tokenizers.WordTokenizer.register(CachedSplitter)
    return WordCache(tokenizers.SpaCyTokenizer("en"))


@functools.cache
def _find_other_release() -> str:
    """Return why the installed datatrove or spaCy is not a verified release, or "" if both are."""
    for package, releases in COMPARED.items():
        try:
            version = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            return f"{package} is not installed as a package"
        if version not in releases:
            return f"{package} {version} was not verified; the latest verified release is {releases[-1]}"
    for module, digests in _SOURCES.items():
        try:
            digest = _digest_source(module)
        except (ImportError, OSError) as error:
            return f"the source of {module} cannot be read ({error})"
        if digest not in digests:
            return f"the source of {module} (digest {digest}) differs from the verified releases"
    return ""


def _digest_source(module: str) -> str:
    return hashlib.sha256(inspect.getsource(importlib.import_module(module)).encode()).hexdigest()[:12]


def _find_odd_ngrams(step: Any) -> str:
    """Return a reason if the step's n-gram limits have an unexpected form, or else ""."""
    for option in ("top_n_grams", "dup_n_grams"):
        limits = getattr(step, option, ())
        if not isinstance(limits, list | tuple) or not all(map(_is_ngram_limit, limits)):
            return f"its {option} is not a list of pairs with a positive n"
    return ""


def _is_ngram_limit(pair: Any) -> bool:
    return isinstance(pair, list | tuple) and len(pair) == 2 and type(pair[0]) is int and pair[0] > 0


def _find_patch(step: Any) -> str:
    """Return a message that names a monkey-patched helper or method of the step, or "" if none is."""
    for module in (type(step).__module__, "datatrove.utils.text", _TOKENIZERS):
        members = vars(importlib.import_module(module))
        for name in _HELPERS:
            if name in members and not _is_stock(members[name]):
                return f"{module}.{name} is patched"
    return _find_patched_method(step)


def _find_patched_method(instance: Any) -> str:
    """Return a message that names a monkey-patched method of an object, or "" if there is none."""
    cls = type(instance)
    for name in dir(cls):
        member = getattr(cls, name)
        if isinstance(member, property):
            member = member.fget
        if name.startswith("__") or not callable(member):
            continue
        if getattr(vars(instance).get(name), "func", None) in FILTERS.values():
            continue  # our own replacement, since one block can occur twice in a pipeline
        if name in vars(instance) or not _is_stock(member):
            return f"{cls.__name__}.{name} is patched"
    return ""


def _is_stock(function: Any) -> bool:
    """Return whether datatrove itself defines a function.

    The function's globals are checked, because wrappers copy ``__module__``.
    """
    if hasattr(function, "cache_info"):
        function = function.__wrapped__
    return str(getattr(function, "__globals__", {}).get("__name__")).startswith("datatrove.")


def _find_other_splitter(step: Any) -> str:
    """Return why the step's word splitter is not spaCy's unmodified English one, or "" if it is."""
    tokenizers = importlib.import_module(_TOKENIZERS)
    if isinstance(step.language, str) and step.language not in _ENGLISH:
        return f"its language is {step.language!r}, not English"
    for attribute in _BLOCKS[type(step).__name__]:
        splitter = _load_splitter(step, attribute)
        if isinstance(splitter, CachedSplitter):
            continue
        if type(splitter) is not tokenizers.SpaCyTokenizer or splitter.language != "en" or splitter.config:
            return "it has a custom word tokenizer"
        if patch := _find_patched_method(splitter):
            return patch
        loaded = splitter._tokenizer
        if loaded is not None and _read_rules(loaded) != _read_rules(_shared_cache().stock.tokenizer):
            return "the rules of its spaCy pipeline were changed"
    return ""


def _find_other_defaults() -> str:
    """Return a reason if the script has changed spaCy's default rules for English, or else ""."""
    if "spacy" not in sys.modules:
        return ""  # spaCy was never imported, so the script cannot have changed it
    defaults = importlib.import_module("spacy.lang.en").English.Defaults
    url_pattern = getattr(getattr(defaults.url_match, "__self__", None), "pattern", None)
    patterns = [defaults.prefixes, defaults.suffixes, defaults.infixes, defaults.token_match, url_pattern]
    rules = repr([*patterns, sorted(defaults.tokenizer_exceptions or ())])
    is_stock = hashlib.sha256(rules.encode()).hexdigest().startswith(_DEFAULT_RULES)
    return "" if is_stock else "spaCy's default rules for English were changed"


def _read_rules(pipeline: Any) -> list[object]:
    """Return everything that determines how a spaCy pipeline splits words and sentences."""
    tokenizer = pipeline.tokenizer
    names = ("rules", "prefix_search", "suffix_search", "infix_finditer", "token_match", "url_match")
    rules = [getattr(tokenizer, name, None) for name in names]
    # Compare the compiled patterns, since the bound methods of equal patterns are not equal.
    patterns = [getattr(rule, "__self__", rule) for rule in rules]
    pipes = [(type(pipe), getattr(pipe, "punct_chars", None)) for _, pipe in pipeline.pipeline]
    return [type(tokenizer), patterns, pipes]
