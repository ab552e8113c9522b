"""Parses a shell command with GNU parallel's placeholders, such as ``{}`` and ``{/.}``.

``tokenmill map`` uses this module. An item never becomes part of the script that bash parses. Instead, each
placeholder is replaced by an environment variable, quoted as its position requires. So even if the scanner
here misreads a construct, bash cannot run an item as code. The exception is a command that itself evaluates a
value, as with ``eval``. ``CommandTemplate.check`` then allows only plain words.

>>> print(parse_command('gzip <{} >"out/{/.}.gz"').show(["in/a b.txt"]))
gzip <'in/a b.txt' >"out/a b.gz"
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tokenmill.errors import ConfigError

# The item's number {#}, or an optional list number followed by one of: nothing, ".", "/", "//", "/.".
_SUPPORTED = r"\{(?:#|(?P<list>-?\d+)?(?P<part>|\.|/|//|/\.))\}"
_UNSUPPORTED = (
    r"\{(?:-?\d+)?(?:=.*?=|\+/|\+\.+|/?\.{2,3}|slot|uniq|choose_k|"
    r"""(?:[#%^]|:[-\d])[^\s{}'"]*|//?[^\s{}'",/]+/[^\s{}'",]*)\}"""
)
"""Placeholders of GNU parallel that are rejected: the job slot, Perl expressions and ``--plus``.

Forms that are also brace expansions in bash are not matched.
"""
_PLACEHOLDER = re.compile(f"{_SUPPORTED}|(?P<unsupported>{_UNSUPPORTED})", re.DOTALL)
# The next token of a script: an escape, an opening bracket or quote, a here-document, or one character.
_TOKEN = re.compile(r"\\.|\$\$|\$?\(\(|\$[('{\[]|<<<?|.", re.DOTALL)
# The closing token of each construct, by its opening token. Expansions also open inside double quotes.
_EXPANSIONS = {"$(": ")", "$((": "))", "$[": "]", "${": "}", "`": "`"}
_CLOSERS = _EXPANSIONS | {"(": ")", "((": "))", "'": "'", "$'": "'", '"': '"', "#": "\n"}
_ARITHMETIC = {"$((", "((", "$["}
_QUOTES = ("'", "$'", '"')
_WORD = r"""(?:"(?:\\.|[^"\\])*"|'[^']*'|\\.|[^\s;&|()<>'"\\])+"""  # one shell word, with its quoted parts
# Rejects a word that is nothing but a placeholder. In `bash -c {}`, the items are meant as commands.
_NOT_WHOLE = r"(?!\{\d*\}(?:[\s;&|)]|\Z))"
_EVALUATED = (
    rf"(?<![\w.-])(?:ba|da|k|z)?sh(?:\s+-\w*o\s+\w+|\s+-[-\w]+)*\s+-\w*c(?:\s+--)?\s+{_NOT_WHOLE}{_WORD}",
    rf"(?:^|[\n;&|({{]|\b(?:if|then|else|do)\s)\s*(?:eval(?= +{_NOT_WHOLE})|let)(?: +{_WORD})+",
    r"\[\[(?:(?!\]\]).)*\s-(?:eq|ne|[lg][te])\s.*?\]\]",
    r"\$\{\w+(?:\[[^]]*|:(?![-=+?])(?:\{[^{}]*\}|[^{}])*)",
)
"""Patterns for the places where a shell evaluates a value as code.

They are a second shell's script, the words of eval and let, a numeric comparison, and an array index or
substring offset. Arithmetic counts as code, because an array index inside it can run commands.
"""


@dataclass(frozen=True, kw_only=True)
class Placeholder:
    """One placeholder in a command, with the shell context in which it occurs."""

    index: int
    """Index of the list of items that supplies the value.

    It is -1 for ``{#}``, because the item's number is stored after its values.
    """
    part: str
    """The part of a path to use, in GNU parallel's notation: "", ".", "/", "//" or "/."."""
    quote: str
    """The quote or ``${`` that is open at the placeholder's position, or "" if there is none."""
    is_code: bool
    """Whether the command makes a shell evaluate the value as code."""

    def select(self, item: Sequence[str]) -> str:
        """Return this placeholder's value for an item, such as its base name for ``{/}``."""
        value = item[self.index]
        if self.part == "//":  # the folder, as the command dirname prints it
            return os.path.dirname(value.rstrip("/")).rstrip("/") or ("/" if value.startswith("/") else ".")
        if "/" in self.part:
            value = os.path.basename(value)
        if "." in self.part:  # remove the last extension
            value = re.sub(r"\.[^/.]*\Z", "", value)
        return value

    def insert(self, word: str) -> str:
        """Fit an already quoted word into this position, by closing and reopening the open quote."""
        return f"{self.quote[-1]}{word}{self.quote}" if self.quote in _QUOTES else word

    def show(self, item: Sequence[str]) -> str:
        """Return the value for an item, quoted as a user would type it at this position."""
        value = self.select(item)
        if self.quote == "${":  # single quotes may be literal here
            return '"' + re.sub(r'["$`\\]', r"\\\g<0>", value) + '"'
        if not value.isprintable():
            escaped = repr(b'"' + os.fsencode(value))[3:-1]  # with a double quote, repr escapes single ones
            return self.insert(f"$'{escaped}'")
        if self.quote and not re.search(r"""['"$`\\!]""", value):
            return value
        return self.insert(shlex.quote(value))


@dataclass(frozen=True)
class CommandTemplate:
    """A shell command, split into pieces of literal text and placeholders."""

    pieces: tuple[str | Placeholder, ...]

    @property
    def placeholders(self) -> dict[str, Placeholder]:
        """The placeholders, by the names of the environment variables that carry their values."""
        return {
            _name_variable(position): piece
            for position, piece in enumerate(self.pieces)
            if not isinstance(piece, str)
        }

    @property
    def script(self) -> str:
        """The bash script, with variables in place of the placeholders. It is the same for all items."""
        return "".join(
            piece if isinstance(piece, str) else piece.insert(f'"${_name_variable(position)}"')
            for position, piece in enumerate(self.pieces)
        )

    def show(self, item: Sequence[str]) -> str:
        """Return the command for an item, in a form that can be pasted into bash."""
        return "".join(piece if isinstance(piece, str) else piece.show(item) for piece in self.pieces)

    def check(self, items: Sequence[Sequence[str]]) -> None:
        """Raise ConfigError if the command would evaluate an item that is not a plain word as code."""
        evaluated = [placeholder for placeholder in self.placeholders.values() if placeholder.is_code]
        for value in (placeholder.select(item) for placeholder in evaluated for item in items):
            if not re.fullmatch(r"[\w@%+=:,./-]+", value):
                raise ConfigError(
                    "an item would be evaluated as code, in arithmetic or by a second shell",
                    where="COMMAND",
                    expected="a number or a plain word",
                    got=repr(value),
                    fix="""pass the item as an argument, as in: sh -c 'echo "$1"' sh {}""",
                )


def _name_variable(position: int) -> str:
    return f"TOKENMILL_WORD_{position}"


def parse_command(command: str, num_lists: int = 1) -> CommandTemplate:
    """Split a command into literal text and placeholders. If it has none, ``{}`` is appended.

    Raises:
        ConfigError: a placeholder is not supported, or there is none and the item cannot be appended.
    """
    candidates = [command]
    if re.search(r"[^;&|\s]\s*\Z", command):  # after ; & or |, an appended item would be run as a program
        candidates.append(command.rstrip() + " {}")
    for text in candidates:
        if pieces := _split_into_pieces(text, num_lists):
            return CommandTemplate(pieces)
    raise ConfigError(
        "the command has no placeholder, and the item cannot be appended to it",
        got=repr(command),
        fix="write {} where the item belongs",
    )


def _split_into_pieces(text: str, num_lists: int) -> tuple[str | Placeholder, ...]:
    """Return a command's literal texts and placeholders in order, or () if it has no placeholder."""
    pieces: list[str | Placeholder] = []
    literal_start = 0
    for match, quote, is_code in _scan(text):
        # With several lists of items, ``{}`` becomes one placeholder per list, separated by spaces.
        separator = text[literal_start : match.start()]
        for index in _choose_lists(match, quote, num_lists):
            placeholder = Placeholder(index=index, part=match["part"] or "", quote=quote, is_code=is_code)
            pieces += [separator, placeholder]
            separator = " "
        literal_start = match.end()
    return (*pieces, text[literal_start:]) if pieces else ()


def _choose_lists(match: re.Match[str], quote: str, num_lists: int) -> Sequence[int]:
    """Return the indices of the lists whose values a placeholder inserts. ``{}`` inserts all."""
    number = int(match["list"] or 1)
    if match["unsupported"] or not 1 <= abs(number) <= num_lists:
        empty_quotes = quote[-1] + quote if quote in _QUOTES else '""'
        problem = "is not supported" if match["unsupported"] else "refers to an item list that does not exist"
        raise ConfigError(
            f"the placeholder {match[0]} {problem}",
            where=f"COMMAND, character {match.start() + 1}",
            expected=f"{{}}, {{.}}, {{/}}, {{//}}, {{/.}}, {{#}}, or a list's number up to {{{num_lists}}}",
            fix="let bash change the item, as in: f={}; echo ${f%.tar.gz}. "
            f"If the braces are meant for the program, write {{{empty_quotes}{match[0][1:]}",
        )
    if match["list"]:
        return [number - 1 if number > 0 else num_lists + number]
    return [-1] if match[0] == "{#}" else range(num_lists)


def _scan(text: str) -> Iterator[tuple[re.Match[str], str, bool]]:
    """Yield each placeholder, the quote around it, and whether a shell would evaluate its value."""
    # A stack of the open quotes, brackets and comments, each with whether it is inside arithmetic.
    opened = [("", False)]
    evaluated = [range(*match.span()) for pattern in _EVALUATED for match in re.finditer(pattern, text)]
    here_document = len(text)
    at = 0
    while found := _TOKEN.match(text, at):
        inner, is_arithmetic = opened[-1]
        # Inside arithmetic, "((" is only two grouping parentheses.
        mark = "(" if is_arithmetic and found[0] == "((" else found[0]
        match = None if inner == "#" else _PLACEHOLDER.match(text, at)
        if match:
            if at > here_document:
                fix = "begin the command with `item={};`, and write $item in its place"
                raise ConfigError("a placeholder is in or after a here-document", where="COMMAND", fix=fix)
            is_code = is_arithmetic or any(at in span for span in evaluated)
            yield match, inner if inner in (*_QUOTES, "${") else "", is_code
            mark = match[0]
        elif inner and text.startswith(_CLOSERS[inner], at):  # the innermost construct ends
            mark = _CLOSERS[opened.pop()[0]]
        elif inner in ("'", "#"):  # in single quotes and comments, nothing opens and nothing is escaped
            mark = mark if mark == "${" else mark[0]
        elif inner in _QUOTES and not (inner == '"' and mark in _EXPANSIONS):  # quoted text, with escapes
            mark = mark if mark.startswith(("\\", "$$")) else mark[0]
        elif _opens(mark, inner, text[:at]):
            is_inherited = is_arithmetic and mark not in ("$(", "`")
            opened.append((mark, is_inherited or mark in _ARITHMETIC))
        elif mark == "<<" and not is_arithmetic:
            here_document = min(here_document, f"{text}\n".index("\n", at))
        at += len(mark)


def _opens(mark: str, inner: str, before: str) -> bool:
    """Return whether ``mark`` opens a quote, a bracket or a comment, given the text before it."""
    if mark == "#":
        return inner != "${" and before[-1:] in " \t\n;&|("
    return mark in _CLOSERS
