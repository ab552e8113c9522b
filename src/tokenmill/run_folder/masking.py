"""Hide what may be personal data in the quotations of a run that has the block ``pii``.

    clean ──► dedup ──► pii ──► tokens        the first three jobs read the original documents

These jobs store examples, and their documents stay in the run folder. Reports and pages mask such text when
they show it, so that it does not matter which job took the example, or whether ``pii`` was added later.

A quotation has lost its language and may be cut short, so the block's own rules would miss matches in it.
The patterns here judge only by form, and hide more than the block replaces.
"""

import html
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.run_folder.jobs.job import Job, list_blocks
from tokenmill.run_folder.reading import folders_of
from tokenmill.run_folder.reporting.markup import Html

OTHER_AT_SIGNS = r"＠|﹫|%(?:25)?40|&#0*64;|&#[xX]0*40;|&commat;|\\u0040"
"""A pattern for the at sign as East Asian text, URLs, HTML and JSON write it."""
_AT = f"(?:@|{OTHER_AT_SIGNS})"
_ADDRESS_CHARACTER = r"""[^\s@<>(),;:"/?&=]"""
_SEPARATOR = r"(?:[ \xa0\u2009\u202f()（）./+\u2010-\u2013\u2212－-]|%2[0B89]|&nbsp;)"
_HAS_AT = lazy_pattern(_AT)
_EMAIL = lazy_pattern(rf"{_ADDRESS_CHARACTER}{{1,64}}{_AT}{_ADDRESS_CHARACTER}*[^\W_]")
_CUT_WORD = lazy_pattern(r"[\w.+-]{1,64}(?= … \()", re.ASCII)
"""Matches the word in which an excerpt was cut off. It may be the start of an address."""
_NUMBER = lazy_pattern(
    rf"""(?P<uuid>\b[0-9a-f]{{8}}(?:-[0-9a-f]{{4}}){{3}}-[0-9a-f]{{12}}\b)
    | (?P<address>
        [0-9]{{1,3}}(?:\.[0-9]{{1,3}}){{3}}(?!\.?[0-9])    # IPv4
        | [2f][0-9a-f]{{3}}(?::[0-9a-f]{{0,4}}){{2,7}}     # IPv6
      )
    | (?P<iban>
        (?:\b|(?<=IBAN))[a-z]{{2}}\ ?[0-9]{{2}}             # the country and the check digits
        (?=(?:[\s-]?[a-z]){{0,12}}(?:[\s-]?[0-9]){{3}})
        (?:(?:[\s-]?(?-i:[0-9A-Z])){{11,30}} | \ ?[a-z]{{4}}(?:\ ?[0-9]){{10,26}})
      )
    | (?:\+\ ?|%2B)?\(?\d(?:{_SEPARATOR}{{0,4}}+\d){{4,}}+  # five digits or more
    """,
    re.X | re.I,
)
_YEAR = r"(?:1[5-9]|20)\d\d"
_DAY = r"(?:0?[1-9]|[12]\d|3[01])"
_DATE_OR_DECIMAL = lazy_pattern(
    rf"\(?(?:(?:{_YEAR}([./-]){_DAY}(?:\1{_DAY})?|{_DAY}([./-]){_DAY}\2{_YEAR})(?:[ /-]\d{{1,4}})?"
    rf"|{_YEAR} ?[/–-] ?{_YEAR}|\d+\.\d{{1,6}}|\d\.\d+)"
)
_WORD_BEFORE = lazy_pattern(r"(?<!\\)(?<!\\u[0-9a-f]{3})(?:[a-z_]|[a-z]-)\Z", re.I)
_WORD_AFTER = lazy_pattern(r"(?!x\d|ext)[a-z_]", re.I)
_PATH_NUMBER = lazy_pattern(r"(?<=[/=])(?:[1-9]\d{0,10}|\d{1,6})(?:/\d{1,6})*")
"""Matches a plain number in a path, a URL or an option, such as the offset in a generated id."""
_TELEPHONE_BEFORE = lazy_pattern(r"(?:tel|phon|fon|fax|mob|cell|call|whatsapp|conta[ck]t)\w*[/=]\Z", re.I)
_LABEL_BEFORE = lazy_pattern(r"(?<![a-z])(?:tel|(?:tele)?(?:phone|fon)|fax|mobile?|card)[ .:_-]{1,3}\Z", re.I)
_CONTEXT = 24
_INFO_LINE = lazy_pattern(r"[\d :,-]+ INFO (?:job \S+, shard|outcome:) ")
"""Matches the first and the last line of an attempt's log, whose numbers are ids of processes."""


@dataclass(frozen=True)
class Mask:
    """Hides e-mail addresses, IP addresses, IBANs and long numbers.

    >>> Mask().text("Ask ann@mail.org or 030 1234567 by 2024-05-01, see faq.jsonl/1234567.")
    'Ask [email] or [number] by 2024-05-01, see faq.jsonl/1234567.'
    """

    placeholders: Sequence[str] = ()
    """The replacements that the block has written. They stay visible."""
    cleans_kept: bool = False
    """Whether the job itself cleans all fields of the documents that it keeps, so that they need no mask."""

    def text(self, text: str) -> str:
        """Return a text with markers in place of everything that may be personal data."""
        if _HAS_AT.search(text):
            text = _EMAIL.sub(lambda match: match[0] if match[0] in self.placeholders else "[email]", text)
        text = _NUMBER.sub(self._mask_number, text)
        return _CUT_WORD.sub("", text) if " … (" in text else text

    def value(self, value: Any) -> Any:
        """Mask all strings in a nested JSON value."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, Mapping):
            return {key: self.value(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.value(item) for item in value]
        return value

    def markup(self, part: Html) -> Html:
        """Mask the text between the tags of a page."""
        return Html(
            re.sub(r"(?<=>)[^<]+", lambda match: html.escape(self.text(html.unescape(match[0]))), part)
        )

    def log(self, text: str) -> str:
        """Mask an attempt's log, which names the skipped documents and may quote one in an error."""
        return "\n".join(line if _INFO_LINE.match(line) else self.text(line) for line in text.split("\n"))

    def _mask_number(self, match: re.Match[str]) -> str:
        if match["uuid"] or match[0] in self.placeholders:
            return match[0]
        if match["address"]:
            return "[address]"
        return "[number]" if match["iban"] or _may_be_personal(match) else match[0]


def _may_be_personal(match: re.Match[str]) -> bool:
    """Return whether a run of digits may hold the number of a telephone or a card."""
    number = match[0]
    text = match.string
    context = (max(0, match.start() - _CONTEXT), match.start())
    if number.startswith(("+", "%")) or _LABEL_BEFORE.search(text, *context):
        return True
    if _DATE_OR_DECIMAL.fullmatch(number):
        return False
    if _PATH_NUMBER.fullmatch(text, *match.span()):
        return bool(_TELEPHONE_BEFORE.search(text, *context))
    # Digits that touch a word belong to a name or a hash, unless a space or a bracket sets some apart.
    touches_word = _WORD_BEFORE.search(text, *context) or _WORD_AFTER.match(text, match.end())
    return not touches_word or bool(re.search(r"[\s(+]|\.\d+\.\d+\.", number))


def find_masks(jobs: Iterable[Job]) -> dict[str, Mask]:
    """Return a mask for each job that sees documents from before their PII removal, by the job's name.

    ``jobs`` are those of a run, in topological order. A run without the block ``pii`` has no such job.
    """
    jobs = list(jobs)
    blocks_by_job = {job.name: blocks for job in jobs if (blocks := list_blocks(job.config, "pii"))}
    # Go upstream from the jobs that clean, to the jobs and recipe inputs that hold the originals.
    uncleaned = set(blocks_by_job)
    for job in reversed(jobs):
        if job.name in uncleaned:
            uncleaned.update(source.partition(".")[0] for source in job.inputs.values())
    # Then go downstream, to the other jobs that read the originals.
    for job in jobs:
        for source in job.inputs.values():
            parent, _, port = source.partition(".")
            is_cleaned = parent in blocks_by_job and not port.startswith("rejected")
            if parent in uncleaned and not is_cleaned:
                uncleaned.add(job.name)
    placeholders = {
        placeholder
        for blocks in blocks_by_job.values()
        for block in blocks
        for option, values in block.items()
        if option.endswith("_replacements") and isinstance(values, list | tuple)
        for placeholder in values
    }
    masks = {}
    for job in jobs:
        if job.name in uncleaned:
            cleans_kept = any(block.get("version") == 5 for block in blocks_by_job.get(job.name, ()))
            masks[job.name] = Mask(sorted(placeholders), cleans_kept)
    return masks


def read_masks(run_url: str) -> dict[str, Mask]:
    """Return the result of ``find_masks`` for the jobs of a run folder."""
    return find_masks(folder.job for folder in folders_of(run_url).values())
