"""The terms that a licence file or a header adds to the licences that are recognised in it.

Many restricted licences are MIT or BSD with one more clause, so no share of recognised words is enough. The
sentences around a recognised text must set no condition, and name no other licence. In a licence file they
must also be explained, as a copyright line, a title or a credit, but for a fixed number of words.
"""

import functools
import re
from collections.abc import Collection
from dataclasses import dataclass

from tokenmill.base.deferred import lazy_pattern
from tokenmill.data.filters.licence_names import PERMISSIVE
from tokenmill.data.source_files.licences import COPYLEFT_NAME, classify, name_family

__all__: list[str] = []

MAX_UNEXPLAINED_WORDS = 8
"""Enough for a heading or a project's motto."""
_MAX_CREDIT_WORDS = 25
_STEMS = {name.partition("-")[0] for name in PERMISSIVE} - {"Python", "Ruby", "TCL", "Artistic", "Unicode"}
_ALIASES = r"\w+bsd|expat|boost|blue oak|python software|public domain"
PERMISSIVE_NAME = lazy_pattern(rf"(?i)\b(?:{'|'.join(sorted(_STEMS - {'BSL'}))}|{_ALIASES})(?![a-z])")
_POINTER = lazy_pattern(
    r"\b(?:LICEN[CS]E|COPYING|NOTICE|AUTHORS)S?\b(?! [A-Z]{2})"
    r"|(?i:licen[cs]e(?:\.(?:txt|md|rst)|\W{1,2}file)|file\W{1,2}licen[cs]e)"
)
_RESTRICTS = (
    r"only|solely|\w*commercial\w*|prohibit\w*|forbid\w*|restrict(?:ed|s)|exclu[ds]\w+|except\w*|unless"
    r"|\w*profit|fees?|pay\w*|sell\w*|sold|\w*sale|proprietary|confidential|personal|evaluation|military"
)
_CONDITION = lazy_pattern(
    rf"(?i)\b(?:{_RESTRICTS}|not?|never|cannot|\w+n['’]t|must|shall|may(?! \d)|should|requir\w+|provided that"
    r"|agree[sd]?|you|if|without|additional (?:term|condition)s?|restrictions?|purposes?"
    r"|until|limited to|long as|for \w+ use|(?-i:academic|research|educational))\b"
)
_RESTRICTING_WORD = lazy_pattern(rf"(?i)\b(?:{_RESTRICTS})\b")
_RIGHT = lazy_pattern(
    r"(?i)\b(?:software|licen[cs]|(?:re-?)?distribut|permission\b|rights\b"
    r"|commercial|cop(?:ying|ied)|sell|sold"
    r"|(?:this|source) (?:code|work|program)|use this (?:package|library|product)"
    r"|derivative|reproduc|purposes|use only|for (?!internal|future|later)\w+ use\b)"
)
_USER = lazy_pattern(r"(?i)\b(?:you|use|be used|shall|prohibit\w*|forbid\w*)\b")
_TERMS = lazy_pattern(
    r"(?i)\b(?:licen[cs](?:e[de]?|or)\b|permission (?:is|to)\b"
    r"|hereby|redistribut|agreement|terms (?:of use|and)"
    r"|(?:released|distributed|published) under|under the (?:same )?terms"
    r"|proprietary|confidential|non-?commercial|freeware|\w*lizenz|licen[cz]i?a|licença|лиценз|eula\b)"
)
_TITLE = lazy_pattern(r"((?:\b[A-Z\d][\w.+-]{0,30} ){1,6})(?:Licen[cs]e|Agreement)\b")
_VERSIONED_ID = lazy_pattern(r"(?i:\bunder(?: the)?|licen[cs]e:) ([A-Z][A-Za-z-]{1,40}-\d)")
_PLAIN_GRANT = lazy_pattern(
    r"(?i)\b(?:you )?(?:may|can) "
    r"(?:(?:be|and|or|freely|it|this \w+|used?|(?:cop|modif)(?:y|ied)|(?:re)?distributed?)[ ,/]+)+(?=under)"
)
_PLAIN_TITLE = lazy_pattern(r"(?i)(?:(?:the|this|a|see|software|license|original|and|copyright|[\d.]+) )+")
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
_ADDRESS = lazy_pattern(r"(?:https?://|www\.)\S+|(?<!\S)\S+@\S+")
_MARGIN = lazy_pattern(r"(?m)^(?:dnl\b|@?(?i:rem)\b|[^\w\n(©@])+")
_SENTENCE_END = lazy_pattern(r"(?<=[^\W_A-Z]{2}[.!])(?<!Inc\.)\s|(?<!either: )\n\n|\n(?=Copyright|SPDX)|。")
"""The list of licences after "either:" belongs to its sentence."""
_COPYRIGHT = lazy_pattern(r"(?i)\bcopyright\b|\(c\)|©")
_COPYRIGHT_LINE = lazy_pattern(r"(?m)^\W{0,8}(?:Copyright|COPYRIGHT|©) .*")
_CREDIT = lazy_pattern(r"(?i)copyright|\(c\)|©|licen[cs]|\bby\b|\bfrom\b|based on|author|contribut")
_WORD = lazy_pattern(r"[\u0e00-\u0eff\u3040-\ud7af]|[^\W\d_]{2,}")
_CHOICE = lazy_pattern(
    r"(?i)\bdual(?:ly)?\W+licen|\b(?:at|under|licen[cs]e\W+of)\W+your\W+(?:option|choice)\b(?!\W+any)"
    r"|\bunder\W+(?:the\W+terms\W+of\W+)?either\b(?!\W+version)"
)


@dataclass(frozen=True)
class _Reading:
    """A text without the licences that are recognised in it."""

    names: tuple[str, ...]
    sentences: tuple[str, ...]
    appended: tuple[str, ...]
    """The sentences that were added to the last paragraph of a licence."""
    is_altered: bool


@functools.lru_cache(maxsize=256)
def _read_rest(text: str) -> _Reading:
    """Divide a text into the licences that are recognised and the other sentences."""
    text = _MARGIN.sub("", "\n".join(line.rstrip() + " " for line in text.splitlines()))
    parts = []
    position = 0
    is_altered = False
    appended: tuple[str, ...] = ()
    matches = classify(text)
    for name, start, end in matches:
        body = _without_holders(name, text[start:end])
        parts.append(text[position : end - len(body)])
        parts.append(f" {name} " if _ADDRESS.fullmatch(body) else "\n\n")
        if end == matches[-1][2] and not _ADDRESS.fullmatch(body):
            appended = _split_sentences(text[end - 1 :].partition("\n\n")[0])
        position = end
        is_altered |= name in PERMISSIVE and _is_altered(name, body)
    sentences = _split_sentences("".join(parts) + text[position:])
    return _Reading(tuple(name for name, _, _ in matches), sentences, appended, is_altered)


def _split_sentences(text: str) -> tuple[str, ...]:
    rest = _ADDRESS.sub(" ", text)
    sentences = (_HARMLESS.sub(" ", " ".join(each.split())) for each in _SENTENCE_END.split(rest))
    sentences = (_PLAIN_GRANT.sub("", each) if _names_known(each) else each for each in sentences)
    return tuple(each for each in sentences if _WORD.search(each))


@functools.lru_cache(maxsize=256)
def _without_holders(name: str, body: str) -> str:
    """Return a match without its copyright lines, as which the classifier takes any fifty words."""
    while mark := _COPYRIGHT.search(body, 0, 20):
        shorter = body[mark.end() :]
        matches = classify(shorter)
        if [each for each, _, _ in matches] != [name]:
            break
        body = shorter[matches[0][1] :]
    return body


@functools.lru_cache(maxsize=256)
def _is_altered(name: str, body: str) -> bool:
    """Return whether a licence has a restricting word where the classifier expects a name.

    Such a text still matches the licence when that word is replaced by any other.
    """
    lower = body.lower()
    if name == "MIT" and "merge" in lower and not ("sell" in lower and "restriction" in lower):
        return True  # the classifier takes these rights for optional
    for word in set(_RESTRICTING_WORD.findall(lower)):
        if classify(re.sub(rf"\b{word}\b", "q" * len(word), lower)) == [(name, 0, len(lower))]:
            return True
    return False


def _names_known(text: str) -> bool:
    return bool(PERMISSIVE_NAME.search(text) or COPYLEFT_NAME.search(text))


def _names_other_licence(sentence: str) -> bool:
    if not all(map(_names_known, _VERSIONED_ID.findall(sentence))):
        return True
    titles = _TITLE.finditer(sentence)
    return any(
        not (_PLAIN_TITLE.fullmatch(each[1]) or _names_known(sentence[each.start() : each.end() + 6]))
        for each in titles
    )


def _count_unexplained(sentence: str) -> int:
    """Count the words of a sentence, other than names and those of a short credit."""
    count = sum(not word.istitle() for word in _WORD.findall(sentence))
    is_credit = _CREDIT.search(sentence) or _names_known(sentence) or _POINTER.search(sentence)
    return 0 if is_credit and count <= _MAX_CREDIT_WORDS else count


def list_licences(text: str) -> list[str]:
    """Return the licences that a legal text quotes, or else names, if they are copyleft."""
    reading = _read_rest(text)
    if any(map(COPYLEFT_NAME.match, reading.names)):
        return list(reading.names)
    mentions = filter(None, map(COPYLEFT_NAME.search, reading.sentences))
    return [*reading.names, *map(name_family, mentions)]


def find_doubt_in_licence(text: str) -> str:
    """Return the words of a licence file that are not understood; empty if there are none."""
    reading = _read_rest(text)
    if reading.is_altered:
        return text
    count = 0
    for sentence in reading.sentences:
        count += _count_unexplained(sentence)
        # Above a recognised text, a title such as "Kiwi License" is only the project's name for it.
        is_binding = not reading.names or re.search(r"(?i)\b(?:under|subject|governed)\b", sentence)
        is_other = is_binding and _names_other_licence(sentence)
        if count > MAX_UNEXPLAINED_WORDS or is_other or _CONDITION.search(sentence):
            return sentence
    return ""


@functools.lru_cache(maxsize=256)
def find_doubt_in_header(comment: str) -> str:
    """Return the words of a comment that set unknown terms; it may also describe the code, at any length."""
    reading = _read_rest(comment)
    if reading.is_altered or sum(map(_count_unexplained, reading.appended)) > MAX_UNEXPLAINED_WORDS:
        return comment
    # A copyright line does not describe code, so it is judged as strictly as a licence file.
    is_granted = reading.names or _names_known(comment) or _POINTER.search(comment)
    if not is_granted and any(map(find_doubt_in_licence, _COPYRIGHT_LINE.findall(comment))):
        return comment
    for sentence in reading.sentences:
        if reading.names and _CONDITION.search(sentence) and _USER.search(sentence):
            return sentence
        if _names_other_licence(sentence) or (_CONDITION.search(sentence) and _RIGHT.search(sentence)):
            return sentence
        if _TERMS.search(sentence) and not (_names_known(sentence) or _POINTER.search(sentence)):
            return sentence
    return ""


def only_refers(text: str) -> bool:
    """Return whether each sentence is a copyright line, or names another file or a permissive licence."""
    sentences = _read_rest(text).sentences
    others = [each for each in sentences if not (_POINTER.search(each) or PERMISSIVE_NAME.search(each))]
    is_named = len(others) < len(sentences) and not any(map(_names_other_licence, sentences))
    return is_named and all(map(_COPYRIGHT.search, others))


def offers_choice(text: str, licences: Collection[str]) -> bool:
    """Return whether a text offers a choice, and names each of several licences.

    >>> offers_choice("Dual-licensed under BSD and GPLv2.", ["BSD-3-Clause", "GPL-2.0"])
    True
    """
    return bool(_CHOICE.search(text)) and names_all(text, licences)


def names_all(text: str, licences: Collection[str]) -> bool:
    """Return whether there are several licences, and a text names each."""
    stems = {name.removeprefix("LicenseRef-").partition("-")[0] for name in licences}
    # One word "BSD" cannot stand for two licences, of which one may be restricted.
    ids = [name.partition("-")[0] for name in licences if not name.startswith("LicenseRef-")]
    if len(stems) < 2 or len(set(ids)) < len(ids):
        return False
    named = {str(match.lastgroup) for match in COPYLEFT_NAME.finditer(text)}
    named.update(PERMISSIVE_NAME.findall(text))
    return set(map(str.lower, stems)) <= set(map(str.lower, named))
