"""C4's bad words rule: drops pages that contain a listed word.

C4 used the "List of Dirty, Naughty, Obscene or Otherwise Bad Words" (CC BY 4.0, one file per language,
https://github.com/LDNOOBW/List-of-Dirty-Naughty-Obscene-and-Otherwise-Bad-Words). It is not shipped here;
any list can be used.

Raffel et al. 2020, JMLR 21(140), section 2.2; languages without spaces: Xue et al. 2021, "mT5", section 3.1.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Literal

from tokenmill import storage
from tokenmill.config.values import Place
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.data.list_entries import clean_entry
from tokenmill.data.text.plain import plain_of
from tokenmill.data.words.languages import DEFAULT, check_code
from tokenmill.errors import ConfigError, InputError

WITHOUT_SPACES = ("ja", "th", "zh")
"""Languages in which bad words match without word boundaries."""


@dataclass(frozen=True, kw_only=True)
class C4BadWordsConfig:
    """Settings of the bad words filter."""

    kind: Literal["c4_bad_words"] = "c4_bad_words"
    """Block type."""
    lists: Mapping[str, str] = field(default_factory=dict)
    """The path of the word list for each language. A list has one word or phrase per line."""
    allowed: Mapping[str, tuple[str, ...]] = field(
        default_factory=lambda: {"ja": ("sm", "グロ", "女の子"), "zh": ("性",)}
    )
    """Listed words that are allowed anyway, by language. The defaults are parts of common words."""
    keep_fraction: float = 0.0
    """Share of the documents with bad words to keep anyway, from 0 to 1. A hash of the text selects them."""
    missing_language: Literal["keep", "stop"] = "stop"
    """Whether to keep a document whose language has no list, or to stop the job with an error."""
    language: str = ""
    """Language whose list is used. If empty, it is the document's language, or English if that is unset."""

    def __post_init__(self) -> None:
        """Raise ConfigError for an unknown language code."""
        for code in (*self.lists, self.language):
            check_code(code, f"{self.kind}.lists")

    def check_files(self, place: Place) -> None:
        """Raise InputError if a local word list is missing. This runs when a recipe is loaded."""
        for code, path in self.lists.items():
            if storage.is_local(path) and not storage.exists(path):
                raise _build_missing_list_error(code, str(place.at("lists", code)), path)


class C4BadWords(Filter, takes_batches=True):
    """Drops documents that contain a bad word. Raises ConfigError if no list is configured."""

    def __init__(self, config: C4BadWordsConfig) -> None:
        super().__init__(config.kind)
        if not config.lists:
            raise ConfigError(
                "no list of bad words is configured",
                where=f"{config.kind}.lists",
                fix="--set jobs.JOB.config.blocks.N.lists.en=FILE, and likewise for each language",
            )
        self._config = config
        allowed = {clean_entry(word) for words in config.allowed.values() for word in words}
        self._patterns = {
            language: _pattern(language, path, allowed) for language, path in config.lists.items()
        }

    def judge(self, document: Document) -> str | None:
        """Search for the bad words of the document's language.

        Raises:
            ConfigError: the language has no list and ``missing_language`` is ``stop``.
        """
        config = self._config
        language = config.language or str(document.metadata.get("language") or DEFAULT)
        pattern = self._patterns.get(language)
        if pattern is None:
            self._miss(language)
            return None
        text = plain_of(document).text
        if not pattern.search(text.lower()):
            return None
        self.tally.event(f"with_bad_words/{language}")
        if share_of(text) < config.keep_fraction:
            self.tally.event(f"kept_with_bad_words/{language}")
            return None
        return "bad_words"

    def _miss(self, language: str) -> None:
        """Raise for a document whose language has no word list, or count it, as the config says."""
        if self._config.missing_language == "stop":
            raise ConfigError(
                "no list of bad words is configured for a document's language",
                where=f"{self._config.kind}.lists",
                expected=" ".join(self._config.lists),
                got=language,
                fix=f"--set jobs.JOB.config.blocks.N.lists.{language}=FILE, or keep such documents: "
                "--set jobs.JOB.config.blocks.N.missing_language=keep",
            )
        self.tally.event(f"without_list/{language}")
        self.tally.event("unjudged/no_word_list")


def _build_missing_list_error(language: str, where: str, path: str) -> InputError:
    return InputError(
        f"the list of bad words for {language} is missing",
        where=where,
        got=path,
        fix=f"--set jobs.JOB.config.blocks.N.lists.{language}=FILE",
    )


def _pattern(language: str, path: str, allowed: set[str]) -> re.Pattern[str]:
    """Compile a pattern that matches any word in a language's list, except the allowed ones."""
    if not storage.exists(path):
        raise _build_missing_list_error(language, "c4_bad_words.lists", path)
    words = sorted(_read_words(path, allowed))
    if not words:
        raise ConfigError("a list of bad words is empty", where=path, fix="check the path")
    alternatives = "|".join(map(re.escape, words))
    return re.compile(alternatives if language in WITHOUT_SPACES else rf"(?:\W|^)(?:{alternatives})(?:\W|$)")


def _read_words(path: str, allowed: set[str]) -> set[str]:
    """Return the entries of a word list, both normalized and merely in lower case, as C4 uses them."""
    words = set()
    for number, line in enumerate(storage.read_text(path).splitlines(), 1):
        if "\t" in line.strip():
            raise ConfigError(
                "a list of bad words has several columns",
                where=f"{path}, line {number}",
                expected="one word or phrase",
                got=repr(line),
                fix="remove the other columns, or use the block `toxic_words`, which accepts weights",
            )
        entry = clean_entry(line)
        if entry and entry not in allowed:
            words |= {entry, line.strip().lower()}
    return words


def share_of(text: str) -> float:
    """Return a hash of a text, scaled to the range 0 to 1."""
    digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=8, person=b"badwords").digest()
    return int.from_bytes(digest, "little") / 2**64
