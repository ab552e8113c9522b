"""Read the languages of a classifier from its model card, and check documents against them.

A classifier gives meaningless scores for a language that it was not trained on, so the block ``encoder``
stops if too many documents are in other languages. ``language_code`` also serves other modules that compare
language names.

Without the metadata ``language``, an English classifier treats a text as foreign if it has 400 characters or
more and none of "the", "and", "that" and "with". A shard fails if too many of 20 or more checked documents
are foreign, or if its first seven are.
"""

import re
from collections.abc import Sequence
from pathlib import Path

import yaml

from tokenmill.config.yaml_limits import check_yaml_limits
from tokenmill.data.document import Document
from tokenmill.data.filters.base import Tally
from tokenmill.data.filters.fineweb2_languages import two_letter_codes
from tokenmill.data.words.languages import LONGER_CODES
from tokenmill.errors import InputError

_MIN_DOCUMENTS = 20
"""Number of documents to check before the share of other languages can raise an error."""
_MAX_CHANCE = 0.01
"""Significance level for raising the error before ``_MIN_DOCUMENTS`` were checked.

This happens if all documents so far are in other languages, and the chance of that at the allowed share is
below this level.
"""
_ENGLISH_WORD = re.compile(r"(?i)\b(?:the|and|that|with)\b")
_MIN_CHARACTERS = 400
"""English prose of at least this length is expected to match ``_ENGLISH_WORD``."""
_NORWEGIAN = {"nb": "no", "nn": "no"}


def model_card(languages: Sequence[str]) -> str:
    """Return a README.md whose front matter lists a model's languages, as on the Hugging Face Hub."""
    return f"---\n{yaml.safe_dump({'language': list(languages)})}---\n"


def languages_of_card(path: Path) -> tuple[str, ...]:
    """Return the languages that a model card file lists, or none if the file is missing."""
    return languages_in(path.read_text(errors="replace")) if path.is_file() else ()


def languages_in(text: str) -> tuple[str, ...]:
    """Return the languages in the front matter of a model card.

    The result is empty if the card names no language, names ``multilingual``, or is not valid YAML.
    """
    match = re.match(r"\s*---\s*\n(.*?)\n---", text, re.DOTALL)
    header = match[1] if match else ""
    try:
        check_yaml_limits(header)
        # BaseLoader reads every value as a string, so that "no" is Norwegian and not False.
        values = yaml.load(header, yaml.BaseLoader)  # noqa: S506
    except yaml.YAMLError:
        return ()
    declared = values.get("language") if isinstance(values, dict) else None
    if not declared:
        return ()
    names = tuple(map(str, declared)) if isinstance(declared, list) else (str(declared),)
    return () if "multilingual" in names else names


class LanguageCheck:
    """Counts the documents that are not in a model's languages, and raises if there are too many.

    The language comes from the metadata ``language``. The counter is ``other_language``.
    """

    def __init__(self, languages: Sequence[str], max_share: float, tally: Tally, option: str) -> None:
        self._languages = {language_code(name) for name in languages}
        self._max_share = max_share
        self._tally = tally
        self._option = option
        self._num_seen = self._num_other = 0

    def check(self, document: Document) -> None:
        """Check one document's language.

        A document without the metadata is checked only for an English model, by looking for stop words.

        Raises:
            InputError: more than the allowed share of the documents so far is in other languages.
        """
        if not self._languages:
            return
        code = language_code(str(document.metadata.get("language") or ""))
        if not code and self._languages == {"en"} and len(document.text) >= _MIN_CHARACTERS:
            code = "en" if _ENGLISH_WORD.search(document.text) else "text without English stop words"
        if not code:
            self._tally.event("language_not_checked")
            return
        self._num_seen += 1
        if code in self._languages:
            return
        self._num_other += 1
        self._tally.event("other_language")
        # Raise only after enough documents, or earlier if all so far are in other languages, and that is too
        # unlikely to be chance.
        is_clear_early = self._num_other == self._num_seen and self._max_share**self._num_seen < _MAX_CHANCE
        has_enough_evidence = is_clear_early or self._num_seen >= _MIN_DOCUMENTS
        if has_enough_evidence and self._num_other > self._max_share * self._num_seen:
            known = ", ".join(sorted(self._languages))
            raise InputError(
                "the classifier was trained on a different language than the documents",
                where=f"document {document.id}",
                expected=known,
                got=f"{self._num_other} of {self._num_seen} documents in other languages, such as {code}",
                fix=f"use a model for their language; or put {{kind: language, languages: [{known}]}} before "
                f"this block; or score them anyway: --set jobs.JOB.config.{self._option}=1",
            )


def language_code(name: str) -> str:
    """Return a language's code without region or script, in two letters if it has such a code.

    >>> [language_code(name) for name in ("en-US", "eng", "deu_Latn", "nob", "ceb")]
    ['en', 'en', 'de', 'no', 'ceb']
    """
    code = re.split("[-_]", name.lower())[0]
    if len(code) == 3:
        code = LONGER_CODES.get(code) or two_letter_codes().get(code, code)
    return _NORWEGIAN.get(code, code)
