"""Detect the extra terms that a licence file or a header comment adds to a recognised licence.

``licence_scope`` marks a file's licence as unknown if this module finds such terms. Many restricted licences
are MIT or BSD with one more clause, so even a high share of recognised words proves nothing. Instead, the
recognised licence texts are cut out, and the remaining sentences are checked. They must set no condition and
name no other licence. In a licence file, they must also be *explained* as a copyright line, a title or a
credit, apart from a small number of words.

A header may also describe the code, so it is judged less strictly than a licence file. Apart from a copyright
line and a quoted licence, its conditions are found only by their English wording.
"""

import functools
import re
from collections.abc import Collection
from dataclasses import dataclass

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.licence_names import PERMISSIVE
from tokenmill.data.source_files.licences import COPYLEFT_NAME, classify, name_family

MAX_UNEXPLAINED_WORDS = 8
"""A licence file may have this many unexplained words, enough for a heading or a project's motto."""
_MAX_CREDIT_WORDS = 25
"""A credit or a reference to another file may have this many words that are not names."""
_STEMS = {name.partition("-")[0] for name in PERMISSIVE} - {"Python", "Ruby", "TCL", "Artistic", "Unicode"}
"""The first parts of the permissive licences' ids, without those that are also common words or names."""
_ALIASES = r"\w+bsd|expat|boost|blue oak|python software|public domain"
PERMISSIVE_NAME = lazy_pattern(rf"(?i)\b(?:{'|'.join(sorted(_STEMS - {'BSL'}))}|{_ALIASES})(?![a-z])")
"""Matches the name of a permissive licence in prose, such as "MIT" or "Apache"."""
_POINTER = lazy_pattern(
    r"\b(?:LICEN[CS]E|COPYING|NOTICE|AUTHORS)S?\b(?! [A-Z]{2})"
    r"|(?i:licen[cs]e(?:\.(?:txt|md|rst)|\W{1,2}file)|file\W{1,2}licen[cs]e)"
)
"""Matches a reference to another file, such as "see LICENSE"."""
_RESTRICTS = (
    r"only|solely|\w*commercial\w*|prohibit\w*|forbid\w*|restrict(?:ed|s)|exclu[ds]\w+|except\w*|unless"
    r"|\w*profit|fees?|pay\w*|sell\w*|sold|\w*sale|proprietary|confidential|personal|evaluation|military"
)
"""The words that restrict use, as alternatives of a regular expression."""
_CONDITION = lazy_pattern(
    rf"(?i)\b(?:{_RESTRICTS}|not?|never|cannot|\w+n['’]t|must|shall|may(?! \d)|should|requir\w+|provided that"
    r"|agree[sd]?|you|if|without|additional (?:term|condition)s?|restrictions?|purposes?"
    r"|until|limited to|long as|for \w+ use|(?-i:academic|research|educational))\b"
)
"""Matches the words with which a sentence sets a condition."""
_RESTRICTING_WORD = lazy_pattern(rf"(?i)\b(?:{_RESTRICTS})\b")
_RIGHT = lazy_pattern(
    r"(?i)\b(?:software|licen[cs]|(?:re-?)?distribut|permission\b|rights\b"
    r"|commercial|cop(?:ying|ied)|sell|sold"
    r"|(?:this|source) (?:code|work|program)|use this (?:package|library|product)"
    r"|derivative|reproduc|purposes|use only|for (?!internal|future|later)\w+ use\b)"
)
"""Matches the words that concern rights to the software."""
_USER = lazy_pattern(r"(?i)\b(?:you|use|be used|shall|prohibit\w*|forbid\w*)\b")
"""Matches the words with which a sentence addresses the user or the use of the software."""
_TERMS = lazy_pattern(
    r"(?i)\b(?:licen[cs](?:e[de]?|or)\b|permission (?:is|to)\b"
    r"|hereby|redistribut|agreement|terms (?:of use|and)"
    r"|(?:released|distributed|published) under|under the (?:same )?terms"
    r"|proprietary|confidential|non-?commercial|freeware|\w*lizenz|licen[cz]i?a|licença|лиценз|eula\b)"
)
"""Matches wording that is typical of licence terms."""
_TITLE = lazy_pattern(r"((?:\b[A-Z\d][\w.+-]{0,30} ){1,6})(?:Licen[cs]e|Agreement)\b")
"""Matches the title of a licence, such as "Kiwi Public License". Group 1 is the words before "License"."""
_VERSIONED_ID = lazy_pattern(r"(?i:\bunder(?: the)?|licen[cs]e:) ([A-Z][A-Za-z-]{1,40}-\d)")
"""Matches an id with a version after "under" or "License:". Group 1 is the id up to its first digit."""
_PLAIN_GRANT = lazy_pattern(
    r"(?i)\b(?:you )?(?:may|can) "
    r"(?:(?:be|and|or|freely|it|this \w+|used?|(?:cop|modif)(?:y|ied)|(?:re)?distributed?)[ ,/]+)+(?=under)"
)
"""Matches a plain grant such as "you may copy and distribute it", directly before "under"."""
_PLAIN_TITLE = lazy_pattern(r"(?i)(?:(?:the|this|a|see|software|license|original|and|copyright|[\d.]+) )+")
"""Matches the words before "License" that do not make a name, such as "The Software "."""
_HARMLESS = lazy_pattern(
    r"(?i)(?:you |this file )?may not [\w ,]{1,50} except (?:in compliance with|according to) th\w+ \w+"
    r"|licensed to .{1,80} (?:contributor license|one or more) agreements?|licenses this file to you"
    r"|all rights reserved|gpl.compatible"
    r"|you (?:may (?:obtain|find)|should have received) a copy of(?: the license)?"
    r"|spdx-licen[cs]e-identifier:.*"
    r"|(?:unless|except (?:as|where|when)) (?:otherwise \w+|\w+ otherwise)|you (?:can|may) redistribute it"
    r"|\b(?:parts|portions|files)(?: of \w+)? (?:that|which) are not|for copyright purposes"
    r"|you (?:can|may) (?:contact|reach) the authors? at|(?<=mit )no attribution|without any warranty"
    r"|you may (?:select|choose)|@licen[cs]e\W*$|^\W*licen[cs]e\W*$|software license agreement(?= \(bsd)"
)
"""Matches standard phrases that look like conditions, but add nothing to a known licence."""
_ADDRESS = lazy_pattern(r"(?:https?://|www\.)\S+|(?<!\S)\S+@\S+")
"""Matches a URL or an e-mail address."""
_MARGIN = lazy_pattern(r"(?m)^(?:dnl\b|@?(?i:rem)\b|[^\w\n(©@])+")
"""Matches the comment markers and indentation at the start of a line."""
_SENTENCE_END = lazy_pattern(r"(?<=[^\W_A-Z]{2}[.!])(?<!Inc\.)\s|(?<!either: )\n\n|\n(?=Copyright|SPDX)|。")
"""Matches the end of a sentence. A list of licences after "either:" stays in its sentence."""
_COPYRIGHT = lazy_pattern(r"(?i)\bcopyright\b|\(c\)|©")
_COPYRIGHT_LINE = lazy_pattern(r"(?m)^\W{0,8}(?:Copyright|COPYRIGHT|©) .*")
_CREDIT = lazy_pattern(r"(?i)copyright|\(c\)|©|licen[cs]|\bby\b|\bfrom\b|based on|author|contribut")
_WORD = lazy_pattern(r"[\u0e00-\u0eff\u3040-\ud7af]|[^\W\d_]{2,}")
"""Matches a word, or one character of a script such as Thai, Chinese, Japanese or Korean."""
_CHOICE = lazy_pattern(
    r"(?i)\bdual(?:ly)?\W+licen|\b(?:at|under|licen[cs]e\W+of)\W+your\W+(?:option|choice)\b(?!\W+any)"
    r"|\bunder\W+(?:the\W+terms\W+of\W+)?either\b(?!\W+version)"
)
"""Matches an offer to choose between licences, but not between versions of one licence."""


@dataclass(frozen=True)
class _Reading:
    """A legal text, split into the recognised licences and the remaining sentences."""

    names: tuple[str, ...]
    """The ids of the recognised licences."""
    sentences: tuple[str, ...]
    """The sentences outside the recognised licence texts."""
    appended: tuple[str, ...]
    """The sentences that were appended to the final paragraph of the last recognised licence."""
    is_altered: bool
    """Whether the text of a permissive licence was changed so that it restricts use."""


@functools.lru_cache(maxsize=256)
def _split_legal_text(text: str) -> _Reading:
    """Divide a text into the licences that are recognised and the other sentences."""
    text = _MARGIN.sub("", "\n".join(line.rstrip() + " " for line in text.splitlines()))
    remainder_parts = []
    position = 0
    is_altered = False
    appended: tuple[str, ...] = ()
    matches = classify(text)
    for name, start, end in matches:
        # Cut the licence's text out, but keep the copyright lines that were matched with it.
        body = _without_holders(name, text[start:end])
        remainder_parts.append(text[position : end - len(body)])
        # A licence that was recognised by its URL is part of a sentence, so its name takes the URL's place.
        is_url = _ADDRESS.fullmatch(body) is not None
        remainder_parts.append(f" {name} " if is_url else "\n\n")
        is_last = end == matches[-1][2]
        if is_last and not is_url:
            appended = _split_sentences(text[end - 1 :].partition("\n\n")[0])
        position = end
        if name in PERMISSIVE and _is_altered(name, body):
            is_altered = True
    sentences = _split_sentences("".join(remainder_parts) + text[position:])
    return _Reading(tuple(name for name, _, _ in matches), sentences, appended, is_altered)


def _split_sentences(text: str) -> tuple[str, ...]:
    """Split a text into sentences, leaving out addresses and harmless standard phrases."""
    sentences = []
    for raw_sentence in _SENTENCE_END.split(_ADDRESS.sub(" ", text)):
        sentence = _HARMLESS.sub(" ", " ".join(raw_sentence.split()))
        if _names_known(sentence):
            sentence = _PLAIN_GRANT.sub("", sentence)
        if _WORD.search(sentence):
            sentences.append(sentence)
    return tuple(sentences)


@functools.lru_cache(maxsize=256)
def _without_holders(name: str, body: str) -> str:
    """Strip the leading copyright lines from the text that the classifier matched as licence ``name``.

    The classifier accepts any fifty words as a copyright line, so extra terms could hide there.
    """
    while mark := _COPYRIGHT.search(body, 0, 20):
        # Remove the word "Copyright". If the licence is still recognised, its match now starts later.
        shorter = body[mark.end() :]
        matches = classify(shorter)
        if [matched_name for matched_name, _, _ in matches] != [name]:
            break
        _, match_start, _ = matches[0]
        body = shorter[match_start:]
    return body


@functools.lru_cache(maxsize=256)
def _is_altered(name: str, body: str) -> bool:
    """Return whether a licence text has a restricting word where the classifier accepts any name.

    Such a word is detected by replacing it with nonsense: the text then still matches the licence in full.
    """
    lower = body.lower()
    if name == "MIT" and "merge" in lower and not ("sell" in lower and "restriction" in lower):
        return True  # these rights were deleted from the text, but the classifier treats them as optional
    for word in set(_RESTRICTING_WORD.findall(lower)):
        if classify(re.sub(rf"\b{word}\b", "q" * len(word), lower)) == [(name, 0, len(lower))]:
            return True
    return False


def _names_known(text: str) -> bool:
    """Return whether a text names a known permissive or copyleft licence."""
    return bool(PERMISSIVE_NAME.search(text) or COPYLEFT_NAME.search(text))


def _names_other_licence(sentence: str) -> bool:
    """Return whether a sentence has the title or id of a licence that is not known."""
    if not all(map(_names_known, _VERSIONED_ID.findall(sentence))):
        return True
    for title in _TITLE.finditer(sentence):
        # A known name may also follow the title, as in "Public License (GPL)".
        title_with_suffix = sentence[title.start() : title.end() + 6]
        if not _PLAIN_TITLE.fullmatch(title[1]) and not _names_known(title_with_suffix):
            return True
    return False


def _count_unexplained(sentence: str) -> int:
    """Count the words of a sentence that are not capitalized like names.

    A short credit, or a short reference to a licence or a file, counts as 0.
    """
    count = sum(not word.istitle() for word in _WORD.findall(sentence))
    is_credit = _CREDIT.search(sentence) or _names_known(sentence) or _POINTER.search(sentence)
    return 0 if is_credit and count <= _MAX_CREDIT_WORDS else count


def list_licences(text: str) -> list[str]:
    """Return the licences that a legal text quotes, plus the copyleft licences that it only mentions.

    Mentions are ignored if the text already quotes a copyleft licence.
    """
    reading = _split_legal_text(text)
    if any(map(COPYLEFT_NAME.match, reading.names)):
        return list(reading.names)
    mentions = filter(None, map(COPYLEFT_NAME.search, reading.sentences))
    return [*reading.names, *map(name_family, mentions)]


def find_doubt_in_licence(text: str) -> str:
    """Return the first passage of a licence file that may add unknown terms, or "" if there is none."""
    reading = _split_legal_text(text)
    if reading.is_altered:
        return text
    num_unexplained = 0
    for sentence in reading.sentences:
        num_unexplained += _count_unexplained(sentence)
        # Above a recognised text, a title such as "Kiwi License" is only the project's name for it.
        is_binding = not reading.names or re.search(r"(?i)\b(?:under|subject|governed)\b", sentence)
        names_unknown_licence = is_binding and _names_other_licence(sentence)
        if num_unexplained > MAX_UNEXPLAINED_WORDS or names_unknown_licence or _CONDITION.search(sentence):
            return sentence
    return ""


@functools.lru_cache(maxsize=256)
def find_doubt_in_header(comment: str) -> str:
    """Return the first passage of a header comment that sets unknown terms, or "" if there is none.

    Unlike a licence file, a comment may also describe the code at any length.
    """
    reading = _split_legal_text(comment)
    if reading.is_altered or sum(map(_count_unexplained, reading.appended)) > MAX_UNEXPLAINED_WORDS:
        return comment
    # A copyright line does not describe code, so it is judged as strictly as a licence file.
    is_granted = reading.names or _names_known(comment) or _POINTER.search(comment)
    if not is_granted and any(map(find_doubt_in_licence, _COPYRIGHT_LINE.findall(comment))):
        return comment
    for sentence in reading.sentences:
        has_condition = _CONDITION.search(sentence)
        # A condition on the user, in addition to a recognised licence.
        if reading.names and has_condition and _USER.search(sentence):
            return sentence
        # An unknown licence, or a condition on the rights to the software.
        if _names_other_licence(sentence) or (has_condition and _RIGHT.search(sentence)):
            return sentence
        # Licence wording that refers neither to a known licence nor to another file.
        if _TERMS.search(sentence) and not (_names_known(sentence) or _POINTER.search(sentence)):
            return sentence
    return ""


def only_refers(text: str) -> bool:
    """Return whether a text only refers to another file or a permissive licence, besides copyright lines."""
    sentences = _split_legal_text(text).sentences
    other_sentences = [
        sentence
        for sentence in sentences
        if not (_POINTER.search(sentence) or PERMISSIVE_NAME.search(sentence))
    ]
    has_reference = len(other_sentences) < len(sentences) and not any(map(_names_other_licence, sentences))
    return has_reference and all(map(_COPYRIGHT.search, other_sentences))


def offers_choice(text: str, licences: Collection[str]) -> bool:
    """Return whether a text offers a choice between licences, and names all of ``licences``.

    >>> offers_choice("Dual-licensed under BSD and GPLv2.", ["BSD-3-Clause", "GPL-2.0"])
    True
    """
    return bool(_CHOICE.search(text)) and names_all(text, licences)


def names_all(text: str, licences: Collection[str]) -> bool:
    """Return whether ``licences`` has several licences, and a text names every one of them."""
    # A stem is an id up to its first hyphen, such as "GPL" or "BSD".
    stems = {name.removeprefix("LicenseRef-").partition("-")[0] for name in licences}
    # The single word "BSD" cannot name two BSD licences, one of which may be restricted.
    spdx_stems = [name.partition("-")[0] for name in licences if not name.startswith("LicenseRef-")]
    has_repeated_stem = len(set(spdx_stems)) < len(spdx_stems)
    if len(stems) < 2 or has_repeated_stem:
        return False
    mentioned = {str(match.lastgroup) for match in COPYLEFT_NAME.finditer(text)}
    mentioned.update(PERMISSIVE_NAME.findall(text))
    return set(map(str.lower, stems)) <= set(map(str.lower, mentioned))
