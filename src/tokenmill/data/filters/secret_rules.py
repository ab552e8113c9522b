"""The rules of the block ``secrets`` that go beyond fixed token formats.

They find passwords and tokens in their usual places, private keys, and, with the library Kingfisher, the
credentials of many providers. A reported span never includes a quote or other syntax of the surrounding code,
so a file still parses after its secrets are replaced.
"""

import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

from tokenmill.base.deferred import lazy_pattern
from tokenmill.base.extras import optional

Found = tuple[int, int, str]
"""The start offset, end offset and type of a secret."""
_NAME = lazy_pattern(
    r"(?P<password>pass(?:word|wd|phrase)|(?<=_)(?:pass|pwd?)|\bpwd)"
    r"|secret|token|credential|(?:api|app|auth|access|account|private|signing|encryption|master)[_-]?key"
)
"""Matches a name that suggests a secret, such as "password" or "api_key".

It needs text in lower case, which is searched several times faster than with ``re.IGNORECASE``.
"""
_ASSIGNMENT = lazy_pattern(
    r"""(?x)(?P<rest>(?:[_-]|(?=[A-Z]|\d{1,4}\b))[\w-]{0,24}+|)(?P<closing>\\?["']\]?)?
    (?:(?P<sign>[ ]value=|\r?\n[ ]{1,40}value:[ ]|[ ]=(?:[ ]\()?\r?\n[ \t]{1,40}(?=["'])
      |(?::[ ]?[\w\[\]|&'. ]{1,24}?)?[ \t]{0,40}(?:=>|:=|===?|=)[ \t]{0,8}|[ \t]{0,8}:[ \t]{0,40}|>)
      |[ ]?[,(][ ]?|[ \t]{1,40})
    (?:[bru@]?(?P<quote>"{3}|'{3}|["'`])(?P<quoted>(?:(?!(?P=quote))[^\r\n\\]){1,500})(?P=quote)
      |(?:\\")?(?P<bare>[^\s"'`\\<>(){}\[\],;]{6,500}+)(?![(\[{]))"""
)
"""Matches what follows such a name: the rest of the name, an assignment sign, and a quoted or bare value."""
_DESCRIPTIVE_SUFFIX = lazy_pattern(
    r"(?i)name|ur[il]|path|file|dir|type|field|env|var|header|char|pattern|regex|prefix|suffix|format|label|arn"
    r"|endpoint|length|(?<![a-z])(?:id|re)$|(?-i:Id)$|ize|prompt|param|policy|class|method|algo"
    r"|encoding|special|symbol|scheme"
)
"""Matches the rest of a name whose value only describes a secret, as in ``password_file``."""
_URL_PASSWORD = lazy_pattern(
    r"""://(?P<user>[^\s/:@"'`<>]{0,100}+):(?P<password>[^\s/@"'`\\<>{}]{1,200}+)@"""
)
_AUTHORIZATION = lazy_pattern(r"\b(?:Bearer|Basic) ([\w+/=.~-]{16,2000}+)")
_PLACEHOLDER = lazy_pattern(
    r"(?i)example|placeholder|change[-_]?(?:me|it|this)|your|dummy|sample|fake|redacted|xxxx|\*\*\*|\.\.\.|abcdef"
    r"|^(?:my|test|the|some|new|old)?[-_]?(?:pass(?:word|wd)?|secret|test|token)[-_]?\d{0,4}$"
)
_REFERENCE = lazy_pattern(r"\$[{(]|\{\w*\}|\{\{|%[(sd]|://|^[$%<{\[(/~*&!@.+-]")
"""Matches a value that is a variable, a template field, a path or a URL, and so not a literal secret."""
_NO_PASSWORD = lazy_pattern(
    r"(?i)\$[{(]|\{\w*\}|\{\{|%[(sd]|<%|://|^[~.]*/|^--|^\W*$"
    r"|^(?:\$[\w:.]+|[%@]\w+[%@]|<.*>|\[.*\]|\{.*\}|[:@]\w+|pwd?|x+)$|^\D*pass(?:w|e\b|\b)\D*$"
    r"|^(?:str|string|text|hidden|required|optional|none|null|true|false|yes|no)(?:$|\|)"
    r"|^(?:senha|wachtwoord|kennwort|salasana|paroo?l[ae]?|[gh]eslo|lozinka|adgangskode|kodeord|clave"
    r"|pasahitza|contras[ei]n\w+):?$"
)
"""Matches what stands in a password's place without being one: a reference, a label or a type."""
_LABEL_PREFIX = lazy_pattern(
    r"(?i)(?<![a-z])(?:(?:err|error|msg|message|label|lbl|hint|title|prompt)s?|forg[eo]t|forgotten|invalid"
    r"|wrong|incorrect|missing|enter|show|hide|field|param|column)"
    r"(?:[_.-]?(?:new|old|current|confirm|repeat|weak|short|empty|bad|no))?[_.-]?\Z"
)
"""Matches the words directly before "password" in a name whose value is a message or a field's name.

So it matches in ``ERR_PASSWORD`` and ``ERR_WEAK_PASSWORD``, but not in ``MESSAGE_BROKER_PASSWORD``.
"""
_LINE_END = lazy_pattern(r"[ \t]*(?:[\r\n<]|$)")
_SETTINGS_LANGUAGES = ("Dockerfile", "INI", "Java Properties", "Shell", "XML", "YAML")
_WORD = r"(?:[A-Z]?[a-z]+\d{0,3}|[A-Z]+\d{0,3}|\d{1,4})"
_IDENTIFIER = lazy_pattern(rf"{_WORD}(?:[-_./:]+{_WORD})+|(?:[a-z_]+\.){{2,}}\w+")
"""Matches words joined by punctuation, or the dotted name of a class."""
_TERM = lazy_pattern(
    r"(?i)sha\d{1,3}|(?:pbkdf2|argon2)\w{0,2}|base\d\d|latin1|utf\d\d|aes\d{3}|oauth2|u?int\d\d"
)
"""Matches names of algorithms and types, which mix letters and digits like a password."""
_STRING = lazy_pattern(r""" "(?:\\.|[^"\\])*+" | '(?:\\.|[^'\\])*+' """, re.VERBOSE)
_NEXT_PARAMETER = lazy_pattern(r"&&|&\w+=")
_NEXT_COMMAND = lazy_pattern(r"&&|&\w+=|&$|\|")
_SHELL_LANGUAGES = ("Batchfile", "Dockerfile", "Makefile", "Shell")
_WORDS = lazy_pattern(r"[A-Z]?[a-z]{4,}")
_BARE_STRING_LANGUAGES = frozenset(
    ("", "Batchfile", "Dockerfile", "INI", "Java Properties", "Makefile", "Markdown", "Shell", "Text", "XML")
) | {"YAML", "reStructuredText"}
"""Languages in which an unquoted value is a string, and not a variable."""
_KEY_HEADER = lazy_pattern(r"-----BEGIN (?:[A-Z]{2,10} )?PRIVATE KEY(?: BLOCK)?-----")
_KEY_RUN = lazy_pattern(r"\\[nr]|-----END|-----BEGIN|[A-Za-z0-9+/=]+")
_LINE_BREAKS = lazy_pattern(r"(?:\s|\\[nr])*")
_MAX_KEY_GAP = 200
"""Maximum number of characters between two base64 lines of one private key."""
_RUN = lazy_pattern(r"[\w+/=.~-]{16,}", re.ASCII)
_IGNORED_RULES = ("private-key", "generic-credential-uri", "mongodb-connection-string")
"""Kingfisher's rules that are ignored.

Their matches reach beyond the secret, or they mistake any word in a URL for a secret.
"""


def entropy(text: str) -> float:
    """Return the Shannon entropy of a text's characters, in bits per character.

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
    # A generated value switches often between digits, capitals and small letters.
    character_classes = [
        (character.isdigit(), character.isupper()) for character in value if character.isalnum()
    ]
    num_changes = sum(one != other for one, other in itertools.pairwise(character_classes))
    num_in_words = sum(map(len, _WORDS.findall(value))) if not value.islower() else 0
    return (
        entropy(value) >= min_entropy
        and num_changes >= len(character_classes) / 6
        and num_in_words < 0.6 * len(value)
    )


def _is_password(value: str) -> bool:
    """Return whether a value may be a password that a person chose: letters with digits or symbols."""
    if _TERM.fullmatch(value):
        return False
    has_signs = re.search(r"[0-9!#$%&*?@^]", value)
    return bool(has_signs and re.search("[A-Za-z]", value) and not _IDENTIFIER.fullmatch(value))


def _is_literal(value: str) -> bool:
    """Return whether a value is neither a placeholder nor a reference to something else."""
    return not _PLACEHOLDER.search(value) and not _REFERENCE.search(value)


def _may_be_password(value: str) -> bool:
    """Return whether a value in a place that is meant for a password may be a real one."""
    return not _PLACEHOLDER.search(value) and not _NO_PASSWORD.search(value)


def _is_plain_password(name: re.Match[str], match: re.Match[str], value: str, language: str) -> bool:
    """Return whether a string is assigned to a name that ends in "password", and is no label or message."""
    if not name[0].startswith(("password", "passwd", "passphrase")) or match["rest"] or not match["sign"]:
        return False
    prefix = match.string[max(0, name.start() - 40) : name.start()]
    if not value.isascii() or _LABEL_PREFIX.search(prefix):
        return False
    # KEY_PASSWORD may hold the password of a key, or the name of a setting such as "pw_field".
    if prefix.lower().endswith(("key", "key_")) and re.fullmatch(r"[a-z]+(?:[_.][a-z]+)+", value):
        return False
    is_upper_case = match.string[name.start() : name.end()].isupper()
    if match["quote"]:
        # Several words are a text for the user, except in a constant such as DB_PASSWORD.
        is_constant = is_upper_case and "=" in match["sign"] and not match["closing"]
        return _may_be_password(value) and (is_constant or " " not in value)
    # Without quotes, only a whole value of a setting counts, since a word may also be prose or a variable.
    is_variable = match["sign"] == "=" and is_upper_case
    is_setting = language in _SETTINGS_LANGUAGES or is_variable
    ends_line = bool(_LINE_END.match(match.string, match.end()))
    return is_setting and ends_line and _is_literal(value) and _may_be_password(value)


def find_assigned(text: str, language: str, min_entropy: float) -> Iterator[Found]:
    """Yield the secrets that are assigned to names such as ``password``, or are in URLs or auth headers."""
    # Replace non-ASCII characters first, so that ``lower`` keeps all offsets.
    lower = text.lower() if text.isascii() else text.encode("ascii", "replace").decode().lower()
    for name in _NAME.finditer(lower):
        match = _ASSIGNMENT.match(text, name.end())
        if not match or _DESCRIPTIVE_SUFFIX.search(match["rest"]):
            continue
        start = match.start("quoted" if match["quote"] else "bare")
        value_end = _NEXT_COMMAND if language in _SHELL_LANGUAGES else _NEXT_PARAMETER
        value = match["quoted"] or value_end.split(match["bare"])[0]
        is_human_password = name["password"] and match["sign"] and _is_password(value) and _is_literal(value)
        is_generated = is_random(value, min_entropy) and _is_literal(value.lstrip("+/-") or value)
        is_one_long_word = len(value) >= 6 and value.split() == [value]
        looks_secret = is_one_long_word and (is_human_password or is_generated)
        is_secret = looks_secret or _is_plain_password(name, match, value, language)
        if is_secret and _is_value(match, name.start(), language):
            yield start, start + len(value), "assigned_secret"
    for match in _URL_PASSWORD.finditer(text):
        password = match["password"]
        is_default = password == match["user"] and not _is_password(password)  # as in guest:guest
        if _may_be_password(unquote(password)) and not is_default:
            yield *match.span("password"), "url_password"
    if "Bearer " not in text and "Basic " not in text:
        return
    for match in _AUTHORIZATION.finditer(text):
        if _is_literal(match[1]) and is_random(match[1], min_entropy):
            yield *match.span(1), "authorization"


def _is_value(match: re.Match[str], name_start: int, language: str) -> bool:
    """Return whether the value after a name is a string, and not a variable or code between two strings."""
    line = match.string[max(0, name_start - 200) : name_start].rpartition("\n")[2]
    is_in_comment = line.lstrip().startswith(("# ", "// ", "* "))
    unclosed = _STRING.sub("", line)  # remove closed strings, which may contain the other kind of quote
    if match["quote"]:
        return bool(match["closing"]) or is_in_comment or unclosed.count(match["quote"]) % 2 == 0
    if line.endswith(":") and match["sign"] == ":":  # a field of a colon-separated name, as in an AWS ARN
        return False
    if language in _BARE_STRING_LANGUAGES:
        return True
    is_in_string = not match["closing"] and ('"' in unclosed or "'" in unclosed)
    # NAME=value without spaces is a shell script inside a long string. No formatter writes a program's
    # constants like this.
    is_variable = match["sign"] == "=" and re.fullmatch(r"\s*(export |set )?[A-Z_]*", line)
    is_exported = is_variable and ("export " in line or is_random(match["bare"], 3.5))
    return bool(is_in_string or is_in_comment or is_exported)


def find_private_keys(text: str) -> Iterator[Found]:
    """Yield the spans of the base64 lines of private keys, without quotes and operators between them."""
    for header in _KEY_HEADER.finditer(text):
        spans: list[tuple[int, int]] = []
        previous_end = header.end()
        for run in _KEY_RUN.finditer(text, previous_end):
            if run[0].startswith("-") or run.start() - previous_end > _MAX_KEY_GAP:
                break
            is_long = len(run[0]) >= 32
            is_random_line = is_long and is_random(run[0].replace("A", ""), 3.0)
            is_adjacent = bool(spans) and bool(_LINE_BREAKS.fullmatch(text, previous_end, run.start()))
            is_last = text.find("-----END", run.end(), run.end() + 60) >= 0 and len(run[0]) >= 4
            is_quoted = text[run.start() - 1] in "\"'" and text[run.end() : run.end() + 1] != "("
            # The first line must look random. Later lines only need to be long, and the last line may be
            # short. Lines with only line breaks between them form one span.
            continues_key = is_long or (is_last and (is_adjacent or is_quoted))
            if is_random_line or (spans and continues_key):
                span_start = spans.pop()[0] if is_adjacent else run.start()
                spans.append((span_start, run.end()))
                previous_end = run.end()
        yield from ((start, end, "private_key") for start, end in spans)


@functools.cache
def load_scanner() -> Any:
    """Return Kingfisher's scanner, which works offline.

    Only Kingfisher's ``Validator`` could contact a provider, and it is never created.
    """
    return optional("kingfisher_sdk", "the secrets block's `scanner` option", "code").Scanner(base64=False)


def find_scanned(text: str) -> Iterator[tuple[str, str]]:
    """Yield the value and the type of each provider credential that Kingfisher finds in a text."""
    for finding in load_scanner().scan(text.encode(errors="replace")):
        rule = re.split(r"^\w+\.(?:secrets/)?", finding.rule_id)[-1]
        if not finding.visible or rule in _IGNORED_RULES:
            continue
        for run in _RUN.findall(finding.secret):
            # In the URL of a webhook, only the last part is the secret.
            value = run.rpartition("/")[2] if run.startswith("//") else run
            if len(value) >= 16 and not _PLACEHOLDER.search(value) and not _IDENTIFIER.fullmatch(value):
                yield value, re.sub(r"\W+", "_", rule)


def find_strings(text: str, values: dict[str, str]) -> Iterator[Found]:
    """Yield the quoted strings that equal one of ``values``, which maps secrets to their types.

    Unquoted occurrences are skipped, since a short password may also be a name in the code.
    """
    for match in re.finditer(r"""(["'`])([^"'`\n]++)(?=\1)""", text):
        is_short_word = len(match[2]) < 6 and not _is_password(match[2])  # such as "root", a user's name too
        if match[2] in values and not is_short_word:
            yield *match.span(2), values[match[2]]


def find_values(text: str, values: dict[str, str]) -> Iterator[Found]:
    """Yield every occurrence of ``values``, which maps secrets to their types, in one pass."""
    if not values:
        return
    lengths = sorted({len(value) for value in values}, reverse=True)
    for run in _RUN.finditer(text):
        # A value may start the run, or follow a separator or the letter of an escape such as \n.
        starts = [0, 1, *(sign.end() for sign in re.finditer("[=/._-]", run[0][:200]))]
        for start, length in itertools.product(starts, lengths):
            if (value := run[0][start : start + length]) in values:
                yield run.start() + start, run.start() + start + len(value), values[value]
                break
