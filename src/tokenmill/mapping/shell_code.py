"""Splits the plain part of some shell code into its commands, for the checks of ``command_check``.

This is no parser of bash. It reads statements from the top, and stops at the first one that has a condition,
a loop, a subshell or a here-document, since the commands after that may never run.
"""

import re
import shlex
from dataclasses import dataclass

_TOKEN = re.compile(
    r"""
    (?P<skipped> [ \t]+ | \\\n | \#[^\n]* )
    | (?P<unsupported> << | \|\| | [<>]\( )
    | (?P<redirection> (?:\d*|&) [<>]+ &? )
    | (?P<operator> && | \|&? | [;\n] )
    | (?P<word> (?: '[^']*' | "(?:\\.|[^"\\])*" | \\. | [^ \t\n;&|()<>'"`\\] )+ )
    """,
    re.VERBOSE | re.DOTALL,
)
_KEYWORDS = ("if", "for", "while", "until", "case", "select", "function", "coproc", "{", "[[", "!")
_SUBSTITUTION = re.compile(r"\$\(|`")


@dataclass(frozen=True, kw_only=True)
class SimpleCommand:
    """A program and its arguments in shell code."""

    words: tuple[str, ...]
    """The words without their quotes and redirections. Variables and globs are not expanded."""
    writes_file: bool
    """Whether the command has a redirection of its output."""
    is_in_last_statement: bool
    """Whether no statement follows. A shell continues after the failure of any other statement."""


def split_commands(code: str) -> tuple[list[SimpleCommand], bool]:
    """Return the commands of the plain statements at the start of ``code``, and whether that is all of it.

    >>> commands, is_complete = split_commands("cd 'a b' && python x.py >log; if true; then ls; fi")
    >>> [command.words for command in commands], is_complete
    ([('cd', 'a b'), ('python', 'x.py')], False)
    """
    statements, is_complete = _split_statements(code)
    commands = []
    for number, statement in enumerate(statements, 1):
        is_last = is_complete and number == len(statements)
        commands += [_build_command(tokens, is_in_last_statement=is_last) for tokens in statement if tokens]
    return commands, is_complete


def _split_statements(code: str) -> tuple[list[list[list[re.Match[str]]]], bool]:
    """Return the tokens of each command of each plain statement, and whether all statements are plain."""
    statements: list[list[list[re.Match[str]]]] = []
    statement: list[list[re.Match[str]]] = [[]]
    text = code + "\n"
    position = 0
    while position < len(text):
        token = _TOKEN.match(text, position)
        if token is None or not _is_plain(token, starts_command=not statement[-1]):
            return statements, False
        position = token.end()
        if token.lastgroup in ("word", "redirection"):
            statement[-1].append(token)
        elif token[0] in (";", "\n") and statement[-1]:  # a line break after && or | ends nothing
            statements.append(statement)
            statement = [[]]
        elif token.lastgroup == "operator" and statement[-1]:
            statement.append([])
    return statements, True


def _is_plain(token: re.Match[str], *, starts_command: bool) -> bool:
    if token.lastgroup == "word":
        is_keyword = starts_command and token[0] in _KEYWORDS
        return not (is_keyword or _SUBSTITUTION.search(token[0]))
    return token.lastgroup != "unsupported"


def _build_command(tokens: list[re.Match[str]], *, is_in_last_statement: bool) -> SimpleCommand:
    words = []
    is_target = False  # whether the word is the file of a redirection
    for token in tokens:
        if token.lastgroup == "word" and not is_target:
            words.append("".join(shlex.split(token[0].replace("\\\n", "").replace("\r", "\\\r"))))
        is_target = token.lastgroup == "redirection"
    writes_file = any(token.lastgroup == "redirection" and token[0].endswith(">") for token in tokens)
    return SimpleCommand(
        words=tuple(words), writes_file=writes_file, is_in_last_statement=is_in_last_statement
    )
