"""Read the options of a user's batch script in the way that sbatch does.

A *directive* is a line that begins with ``#SBATCH``. sbatch reads directives up to the first command,
joins their words, and parses them like its command line. ``SBATCH_`` variables override the directives, and
sbatch's own arguments override both. See the section DESCRIPTION of sbatch(1).
"""

import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tokenmill.backends.slurm.header import options
from tokenmill.base.environment import variable
from tokenmill.errors import ConfigError
from tokenmill.executors.sites.flags import MEMORY

_PREFIX = "#SBATCH"
_LOOKALIKE = re.compile(r"\s*#([\s!]*[SBATCH]{4,7}|(?i:sbatch))\s+-")
"""A comment that was probably meant as a directive. ``##SBATCH`` is the usual way to turn one off."""
_ARGUMENTS = "--sbatch-args"


class _Word(NamedTuple):
    text: str
    where: str


class HeaderOption(NamedTuple):
    """One option for sbatch."""

    name: str
    """The long name, without dashes."""
    value: str
    where: str
    """The line of the script, the variable or the option of tokenmill that sets it."""

    def __str__(self) -> str:
        return f"--{self.name}={self.value}" if self.value else f"--{self.name}"


@dataclass(kw_only=True)
class BatchHeader:
    """The options with which sbatch would submit a script."""

    path: str
    arguments: list[str] = field(default_factory=list)
    """The arguments that sbatch gets before the script."""
    options: dict[str, HeaderOption] = field(default_factory=dict)
    """The options that take effect, by their long names."""
    unknown: list[HeaderOption] = field(default_factory=list)
    """Options that are misspelt, or that a plugin of the cluster adds."""
    warnings: list[str] = field(default_factory=list)

    def read(self, name: str) -> str:
        """Return an option's value, or an empty string if the option is not given."""
        return self.options[name].value if name in self.options else ""


def read_header(path: str, arguments: str = "") -> BatchHeader:
    """Read the options with which ``sbatch ARGUMENTS PATH`` would submit a script.

    Raises:
        ConfigError: sbatch would refuse the file or the form of an option.
    """
    argument_words = _split_words(arguments, _ARGUMENTS)
    header = BatchHeader(path=path, arguments=[word.text for word in argument_words])
    from_script = _parse_options(_read_directives(header), header)
    from_variables = [
        HeaderOption(name, variable(key), key) for key, name in options.VARIABLES.items() if variable(key)
    ]
    for source in (from_script, from_variables, _parse_options(argument_words, header)):
        _apply_options(source, header)
    return header


def _read_lines(path: str) -> list[str]:
    """Return the lines of a script, after the checks that sbatch makes on the whole file."""
    try:
        text = Path(path).read_bytes().decode(errors="replace")
    except OSError as error:
        raise ConfigError(
            "the batch script cannot be read",
            where=f"--batch-script {path}",
            got=error.strerror or "",
            fix='in the script, write --batch-script "$0", and do not change the directory before that',
        ) from error
    if not text.startswith("#!"):
        raise ConfigError(
            "sbatch refuses a script that does not begin with #!",
            where=f"{path}, line 1",
            fix="make #!/bin/bash the first line",
        )
    if "\r\n" in text:
        raise ConfigError(
            "sbatch refuses a script with Windows line breaks (CRLF)",
            where=path,
            fix=f"sed -i 's/\\r$//' {shlex.quote(path)}",
        )
    return text.split("\n")


def _read_directives(header: BatchHeader) -> list[_Word]:
    """Return the words of the script's directives, and warn of the lines that sbatch skips."""
    words: list[_Word] = []
    first_command = 0
    for number, line in enumerate(_read_lines(header.path), start=1):
        where = f"{header.path}, line {number}"
        if line.startswith(_PREFIX) and first_command:
            header.warnings.append(
                f"{where}: sbatch ignores `{line}`, since it stops reading at the command in line "
                f"{first_command}; move the line above that command"
            )
        elif line.startswith(_PREFIX):
            words += _split_words(line.removeprefix(_PREFIX), where)
        elif _LOOKALIKE.match(line):
            header.warnings.append(
                f"{where}: sbatch ignores `{line.strip()}`, since the line does not begin with {_PREFIX}"
            )
        elif not first_command and line.strip() and not line.lstrip().startswith("#"):
            first_command = number
    header.warnings += [
        f"{word.where}: sbatch does not expand the variable in {word.text}; write its value"
        for word in words
        if re.search(r"\$[\w{(]", word.text)
    ]
    return words


def _split_words(text: str, where: str) -> list[_Word]:
    """Split a line at spaces outside quotes. A ``#`` outside quotes begins a comment, even within a word."""
    try:
        return [_Word(word, where) for word in shlex.split(text, comments=True)]
    except ValueError as error:
        raise ConfigError(
            "sbatch cannot split this line into words",
            where=where,
            got=text.strip(),
            fix="close the quote, or remove the backslash at the end",
        ) from error


def _parse_options(words: list[_Word], header: BatchHeader) -> list[HeaderOption]:
    """Parse words as getopt_long(3) does. Unknown options are added to ``header.unknown``."""
    parsed: list[HeaderOption] = []
    remaining = list(words)
    while remaining:
        word = remaining.pop(0)
        if word.text.startswith("--") and word.text != "--":
            option = _parse_long_option(word, remaining)
        elif re.match(r"-\w", word.text):
            option = _parse_short_option(word, remaining)
        else:
            raise _build_stray_word_error(word)
        if option.name in options.OPTIONS:
            parsed.append(option._replace(name=options.SYNONYMS.get(option.name, option.name)))
        else:
            header.unknown.append(option)
    return parsed


def _build_stray_word_error(word: _Word) -> ConfigError:
    if word.text.lower() in ("hetjob", "packjob"):
        return ConfigError(
            "--executor allocation cannot use a heterogeneous job",
            where=word.where,
            fix="ask for one kind of node, or let tokenmill submit the jobs: --site SITE",
        )
    return ConfigError(
        "sbatch refuses a word that is neither an option nor the value of one",
        where=word.where,
        got=word.text,
        fix="write --NAME=VALUE with two plain dashes and no spaces, and begin a comment with #",
    )


def _parse_long_option(word: _Word, remaining: list[_Word]) -> HeaderOption:
    """Parse ``--name=value``, or ``--name`` with its value as the next of the ``remaining`` words."""
    typed_name, equals_sign, value = word.text.removeprefix("--").partition("=")
    names = options.complete_option(typed_name)
    if not names:
        has_separate_value = remaining and not equals_sign and not remaining[0].text.startswith("-")
        return HeaderOption(typed_name, remaining.pop(0).text if has_separate_value else value, word.where)
    if len({options.SYNONYMS.get(name, name) for name in names}) > 1:
        raise ConfigError(
            "sbatch refuses an abbreviation of several options",
            where=word.where,
            expected=" or ".join(f"--{name}" for name in names),
            got=word.text,
        )
    name = names[0]
    if equals_sign and name in options.SWITCHES:
        raise ConfigError(f"--{name} takes no value", where=word.where, got=word.text, fix=f"write --{name}")
    if not equals_sign and name in options.WITH_VALUE:
        value = _take_value(word, remaining)
    return HeaderOption(name, value, word.where)


def _parse_short_option(word: _Word, remaining: list[_Word]) -> HeaderOption:
    """Parse ``-N4`` or ``-N 4``. Of joined switches such as ``-Hv``, the rest returns to ``remaining``."""
    letter = word.text[1]
    rest = word.text[2:]
    if letter not in options.SHORT_OPTIONS:
        raise ConfigError(
            f"sbatch has no option -{letter}",
            where=word.where,
            got=word.text,
            fix="write a long option with two dashes; `sbatch --help` lists them",
        )
    name = options.SHORT_OPTIONS[letter]
    if name in options.SWITCHES:
        if rest:
            remaining.insert(0, _Word(f"-{rest}", word.where))
        return HeaderOption(name, "", word.where)
    if not rest and name in options.WITH_VALUE:
        rest = _take_value(word, remaining)
    return HeaderOption(name, rest, word.where)


def _take_value(word: _Word, remaining: list[_Word]) -> str:
    """Remove and return the next word, which may be on the next line."""
    # sbatch would take a following option for the value, and so lose that option.
    if not remaining or remaining[0].text.startswith("--"):
        raise ConfigError(
            f"{word.text} needs a value", where=word.where, fix="add the value, or remove the option"
        )
    return remaining.pop(0).text


def _apply_options(source: list[HeaderOption], header: BatchHeader) -> None:
    """Let the options of one source, such as the script, replace those of the earlier sources."""
    memory_options = {option.name: option for option in source if option.name in MEMORY}
    if len(memory_options) > 1:
        first, second, *_ = memory_options.values()
        raise ConfigError(
            "sbatch refuses two kinds of memory request",
            where=second.where,
            got=f"{first} and {second}",
            fix="remove one of them",
        )
    if memory_options:
        header.options = {name: option for name, option in header.options.items() if name not in MEMORY}
    header.options |= {option.name: option for option in source}
