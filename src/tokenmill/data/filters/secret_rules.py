"""Version 2 of the rules for secrets: passwords in their usual places, and the library Kingfisher.

A span never holds a quote or any other syntax of the code around it, so a file that parsed still does.
"""

import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any

from tokenmill.base.deferred import lazy_pattern
from tokenmill.native import optional

__all__: list[str] = []

Found = tuple[int, int, str]
"""Start, end and type of a secret."""
_NAME = lazy_pattern(
    r"(?P<password>pass(?:word|wd|phrase)|(?<=_)(?:pass|pwd?)|\bpwd)"
    r"|secret|token|credential|(?:api|app|auth|access|account|private|signing|encryption|master)[_-]?key"
)
"""For text in lower case, which is searched several times faster than with a flag."""
_ASSIGNMENT = lazy_pattern(
    r"""(?x)(?P<rest>(?:[_-]|(?=[A-Z]|\d{1,4}\b))[\w-]{0,24}+|)(?P<closing>\\?["']\]?)?
    (?:(?P<sign>[ ]value=|\r?\n[ ]{1,40}value:[ ]|[ ]=(?:[ ]\()?\r?\n[ \t]{1,40}(?=["'])
      |(?::[ ]?[\w\[\]|&'. ]{1,24}?)?[ \t]{0,40}(?:=>|:=|===?|=)[ \t]{0,8}|[ \t]{0,8}:[ \t]{0,40}|>)
      |[ ]?[,(][ ]?|[ \t]{1,40})
    (?:[bru@]?(?P<quote>"{3}|'{3}|["'`])(?P<quoted>(?:(?!(?P=quote))[^\s\\]){6,500})(?P=quote)
      |(?:\\")?(?P<bare>[^\s"'`\\<>(){}\[\],;]{6,500}+)(?![(\[{]))"""
)
_OTHER_THING = lazy_pattern(
    r"(?i)name|ur[il]|path|file|dir|type|field|env|var|header|char|pattern|regex|prefix|suffix|format|label|arn"
    r"|endpoint|length|(?<![a-z])(?:id|re)$|(?-i:Id)$|ize|prompt|param|policy|class|method|algo"
    r"|encoding|special|symbol|scheme"
)
"""After the revealing word, these say that the value is about a secret, and is none."""
_URL_PASSWORD = lazy_pattern(r"""://[^\s/:@"'`<>]{0,100}+:([^\s/@"'`\\<>{}]{4,200}+)@""")
_AUTHORIZATION = lazy_pattern(r"\b(?:Bearer|Basic) ([\w+/=.~-]{16,2000}+)")
_PLACEHOLDER = lazy_pattern(
    r"(?i)example|placeholder|change[-_]?(?:me|it|this)|your|dummy|sample|fake|redacted|xxxx|\*\*\*|\.\.\.|abcdef"
    r"|^(?:my|test|the|some|new|old)?[-_]?(?:pass(?:word|wd)?|secret|test|token)[-_]?\d{0,4}$"
)
_REFERENCE = lazy_pattern(r"\$[{(]|\{\w*\}|\{\{|%[(sd]|://|^[$%<{\[(/~*&!@.+-]")
_WORD = r"(?:[A-Z]?[a-z]+\d{0,3}|[A-Z]+\d{0,3}|\d{1,4})"
_IDENTIFIER = lazy_pattern(rf"{_WORD}(?:[-_./:]+{_WORD})+|(?:[a-z_]+\.){{2,}}\w+")
"""Words with signs between them, or the dotted name of a class."""
_TERM = lazy_pattern(
    r"(?i)sha\d{1,3}|(?:pbkdf2|argon2)\w{0,2}|base\d\d|latin1|utf\d\d|aes\d{3}|oauth2|u?int\d\d"
)
"""Names of algorithms and types, which have letters and digits like a password."""
_STRING = lazy_pattern(r""" "(?:\\.|[^"\\])*+" | '(?:\\.|[^'\\])*+' """, re.VERBOSE)
_NEXT_PARAMETER = lazy_pattern(r"&&|&\w+=")
_NEXT_COMMAND = lazy_pattern(r"&&|&\w+=|&$|\|")
_SCRIPTS = ("Batchfile", "Dockerfile", "Makefile", "Shell")
_WORDS = lazy_pattern(r"[A-Z]?[a-z]{4,}")
_SETTINGS = frozenset(
    ("", "Batchfile", "Dockerfile", "INI", "Java Properties", "Makefile", "Markdown", "Shell", "Text", "XML")
) | {"YAML", "reStructuredText"}
"""Languages in which a value without quotes is a text, and not a variable."""
_KEY_HEADER = lazy_pattern(r"-----BEGIN (?:[A-Z]{2,10} )?PRIVATE KEY(?: BLOCK)?-----")
_KEY_RUN = lazy_pattern(r"\\[nr]|-----END|-----BEGIN|[A-Za-z0-9+/=]+")
_LINE_BREAKS = lazy_pattern(r"(?:\s|\\[nr])*")
_MAX_KEY_GAP = 200
_RUN = lazy_pattern(r"[\w+/=.~-]{16,}", re.ASCII)
_OWN_RULES = ("private-key", "generic-credential-uri", "mongodb-connection-string")
"""Rules of Kingfisher whose matches reach beyond the secret, or that take any word in a URL for one."""


def entropy(text: str) -> float:
    """Shannon entropy of the characters, in bits per character.

    >>> entropy("aabb"), entropy("aaaa") == 0
    (1.0, True)
    """
    return -sum(count / len(text) * math.log2(count / len(text)) for count in Counter(text).values())


def is_random(value: str, min_entropy: float) -> bool:
    """Return whether a value looks generated: it is long and varied, and does not consist of words.

    >>> is_random("Zq8vLw2RtY7pXk4mNb9c", 3.5), is_random("Base64EncodedStringValue", 3.5)
    (True, False)
    """
    if len(value) < 16 or _IDENTIFIER.fullmatch(value) or not value.isascii():
        return False
    if re.fullmatch(r"[0-9a-fA-F-]+", value):  # a hexadecimal digit has at most four bits
        return entropy(value) >= min_entropy * 0.8 and not value.isdigit()
    kinds = [(each.isdigit(), each.isupper()) for each in value if each.isalnum()]
    changes = sum(one != other for one, other in itertools.pairwise(kinds))
    in_words = sum(map(len, _WORDS.findall(value))) if not value.islower() else 0
    return entropy(value) >= min_entropy and changes >= len(kinds) / 6 and in_words < 0.6 * len(value)


def _is_password(value: str) -> bool:
    """Return whether a value may be a password that a person chose: letters with digits or signs."""
    if _TERM.fullmatch(value):
        return False
    has_signs = re.search(r"[0-9!#$%&*?@^]", value)
    return bool(has_signs and re.search("[A-Za-z]", value) and not _IDENTIFIER.fullmatch(value))


def _is_literal(value: str) -> bool:
    return not _PLACEHOLDER.search(value) and not _REFERENCE.search(value)


def find_assigned(text: str, language: str, min_entropy: float) -> Iterator[Found]:
    """Yield the values under revealing names, the passwords of URLs, and those of authorization headers."""
    lower = text.lower() if text.isascii() else text.encode("ascii", "replace").decode().lower()
    for name in _NAME.finditer(lower):
        match = _ASSIGNMENT.match(text, name.end())
        if not match or _OTHER_THING.search(match["rest"]):
            continue
        start = match.start("quoted" if match["quote"] else "bare")
        following = _NEXT_COMMAND if language in _SCRIPTS else _NEXT_PARAMETER
        value = match["quoted"] or following.split(match["bare"])[0]
        is_chosen = name["password"] and match["sign"] and _is_password(value) and _is_literal(value)
        is_generated = is_random(value, min_entropy) and _is_literal(value.lstrip("+/-") or value)
        if (is_chosen or is_generated) and _is_value(match, name.start(), language):
            yield start, start + len(value), "assigned_secret"
    for match in _URL_PASSWORD.finditer(text):
        unescaped = re.sub("%[0-9A-Fa-f]{2}", "", match[1])  # the digits of an escape make no password
        if _is_literal(match[1]) and (is_random(unescaped, min_entropy) or _is_password(unescaped)):
            yield *match.span(1), "url_password"
    for match in _AUTHORIZATION.finditer(text) if "Bearer " in text or "Basic " in text else ():
        if _is_literal(match[1]) and is_random(match[1], min_entropy):
            yield *match.span(1), "authorization"


def _is_value(match: re.Match[str], name_start: int, language: str) -> bool:
    """Return whether what follows a name is a text, and neither a variable nor code between two strings."""
    line = match.string[max(0, name_start - 200) : name_start].rpartition("\n")[2]
    is_in_comment = line.lstrip().startswith(("# ", "// ", "* "))
    unclosed = _STRING.sub("", line)  # a string of one kind of quotes may hold the other
    if match["quote"]:
        return bool(match["closing"]) or is_in_comment or unclosed.count(match["quote"]) % 2 == 0
    if line.endswith(":") and match["sign"] == ":":  # a field of a name, as in an ARN of AWS
        return False
    if language in _SETTINGS:
        return True
    is_in_string = not match["closing"] and ('"' in unclosed or "'" in unclosed)
    # As in a shell script within a long string; no formatter writes a program's constants like this.
    is_variable = match["sign"] == "=" and re.fullmatch(r"\s*(export |set )?[A-Z_]*", line)
    is_exported = is_variable and ("export " in line or is_random(match["bare"], 3.5))
    return bool(is_in_string or is_in_comment or is_exported)


def find_private_keys(text: str) -> Iterator[Found]:
    """Yield the base64 lines of private keys, without the quotes and operators between them."""
    for header in _KEY_HEADER.finditer(text):
        spans: list[tuple[int, int]] = []
        last = header.end()
        for run in _KEY_RUN.finditer(text, last):
            if run[0].startswith("-") or run.start() - last > _MAX_KEY_GAP:
                break
            is_line = len(run[0]) >= 32 and is_random(run[0].replace("A", ""), 3.0)
            is_next = bool(spans) and bool(_LINE_BREAKS.fullmatch(text, last, run.start()))
            is_last = text.find("-----END", run.end(), run.end() + 60) >= 0 and len(run[0]) >= 4
            is_quoted = text[run.start() - 1] in "\"'" and text[run.end() : run.end() + 1] != "("
            if is_line or (spans and len(run[0]) >= 32) or (spans and is_last and (is_next or is_quoted)):
                spans.append((spans.pop()[0] if is_next else run.start(), run.end()))
                last = run.end()
        yield from ((start, end, "private_key") for start, end in spans)


@functools.cache
def load_scanner() -> Any:
    """Return Kingfisher's scanner. Only its ``Validator``, which is never made, could contact a provider."""
    return optional("kingfisher_sdk", "the option scanner of the block secrets", "code").Scanner(base64=False)


def find_scanned(text: str) -> Iterator[tuple[str, str]]:
    """Yield the value and the type of each credential that one of Kingfisher's rules for providers finds."""
    for finding in load_scanner().scan(text.encode(errors="replace")):
        rule = re.split(r"^\w+\.(?:secrets/)?", finding.rule_id)[-1]
        if not finding.visible or rule in _OWN_RULES:
            continue
        for run in _RUN.findall(finding.secret):
            value = run.rpartition("/")[2] if run.startswith("//") else run  # of a webhook, the last part
            if len(value) >= 16 and not _PLACEHOLDER.search(value) and not _IDENTIFIER.fullmatch(value):
                yield value, re.sub(r"\W+", "_", rule)


def find_strings(text: str, values: dict[str, str]) -> Iterator[Found]:
    """Yield the strings that equal one of some values; without quotes, a short password may be a name."""
    for match in re.finditer(r"""(["'`])([^"'`\n]++)(?=\1)""", text):
        if match[2] in values:
            yield *match.span(2), values[match[2]]


def find_values(text: str, values: dict[str, str]) -> Iterator[Found]:
    """Yield every place of some values, given with their types, in one pass over the text."""
    lengths = sorted({len(value) for value in values}, reverse=True)
    for run in _RUN.finditer(text) if values else ():
        # A run begins one letter early after an escape such as \n.
        starts = [0, 1, *(sign.end() for sign in re.finditer("[=/._-]", run[0][:200]))]
        for start, length in itertools.product(starts, lengths):
            if (value := run[0][start : start + length]) in values:
                yield run.start() + start, run.start() + start + len(value), values[value]
                break
