"""Expand ``$NAME``, ``${NAME}``, ``${NAME:-default}`` and ``~`` in a site file. ``$$`` is a dollar sign.

The site loader and the batch script builder use this module, for two kinds of values:

    variables   are expanded by the batch script, after ``setup``, so that ``$PATH`` has the loaded modules
    paths       are expanded when the file is read, since they are checked and mounted before a job starts

Jobs receive the environment variables that either kind refers to, so a controller job reads the file as the
user's shell did. A site file may also use plain dollar signs, so an unset name stays as text where
text may be intended. Nothing is executed: ``$(...)`` and backticks are text.
"""

import graphlib
import os
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from tokenmill.base import environment
from tokenmill.base.deferred import lazy_pattern
from tokenmill.config.values import Place
from tokenmill.errors import ConfigError
from tokenmill.run_folder.secrets import secret_values

_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
# Matches $$, $NAME, ${NAME} or ${NAME:-default}, any other "${" (an error), or a "~" or "~user" at the start
# of a path in a colon-separated list.
_NOTATION = lazy_pattern(
    rf"\$\$|\$(?P<bare>{_NAME})|\$\{{(?P<braced>{_NAME})(?::-(?P<default>[^{{}}]*))?\}}|\$\{{"
    r"|(?<![^:])~[\w.-]*(?![^/:])"
)
_JOB_VARIABLE = lazy_pattern(r"SLURMD?_\w+|HOSTNAME|\w+_VISIBLE_DEVICES")
"""Variables whose values in the submitting process would be wrong in a job."""
_CLIENT_OPTION = lazy_pattern(r"SBATCH_\w+|SLURM_ACCOUNT")
"""Variables that are kept from ``sbatch``, since they would override a script."""
_LOADER_TOKENS = ("ORIGIN", "LIB", "PLATFORM")
"""Names that the dynamic loader expands in variables such as ``LD_PRELOAD``; see ld.so(8)."""
_ORIGINAL_PREFIX = "TOKENMILL_ORIGINAL_"
"""Prefix under which a job keeps the value that a variable had before the site extended it."""
_SECTION = r"((cpu_jobs|gpu_jobs|controllers|sections\..+)\.)?"
_PATH_KEYS = lazy_pattern(
    rf"secrets\..+|mail\.program|{_SECTION}(python|hardware|container\.(image|python|mounts\.\d+))"
)
"""Keys of a site file whose values are paths."""
_WORD_KEYS = lazy_pattern(
    rf"notify\.\d+|{_SECTION}((gpu_)?partition|account|qos|constraint|flags\..+|"
    r"(srun_args|container\.(args|gpu_args|prefix))\.\d+)"
)
"""Keys of a site file whose values are expanded only if they match ``_PATH_WORD``."""
_PATH_WORD = lazy_pattern(r"(--[\w-]+=|file:|)([$~/].*)", re.DOTALL)
"""Matches a word that is a path, optionally after ``--option=`` or ``file:``.

Other words stay as they are, such as ``PATH=/opt/bin:$PATH``, which a container's runtime expands.
"""


class _Reference(NamedTuple):
    """A reference to a variable: its name, its default if it has one, and its original text."""

    name: str
    default: str | None
    written: str


def _split(text: str, where: object = "") -> list[str | _Reference]:
    """Split a value into literal texts and references; texts are at the even positions."""
    pieces: list[str | _Reference] = []
    literal = ""
    position = 0
    for match in _NOTATION.finditer(text):
        literal += text[position : match.start()]
        position = match.end()
        if match[0] == "${":
            raise ConfigError(
                "this variable syntax is not supported in a site's file",
                where=str(where),
                expected="$NAME, ${NAME} or ${NAME:-default}",
                got=text,
                fix="export it in a line of `setup`, which the shell runs, or write $$ for a dollar sign",
            )
        if match[0] == "$$":
            literal += "$"
        elif match[0].startswith("~") and match[0] != "~":  # ~user
            literal += os.path.expanduser(match[0])
        else:
            name = match["bare"] or match["braced"] or "HOME"  # a lone "~" refers to $HOME
            pieces += [literal, _Reference(name, match["default"], match[0])]
            literal = ""
    return [*pieces, literal + text[position:]]


def _list_references(text: str, where: object = "") -> list[_Reference]:
    """Return the references to variables in a value, including those inside defaults."""
    outer = [piece for piece in _split(text, where) if isinstance(piece, _Reference)]
    return outer + [inner for piece in outer for inner in _list_references(piece.default or "", where)]


def _expand(text: str, known: Mapping[str, str], on_unset: Callable[[_Reference], str]) -> str:
    """Replace each reference in a value by the variable's value, its default, or ``on_unset``'s result."""
    words = []
    for piece in _split(text):
        if isinstance(piece, str):
            words.append(piece)
        elif known.get(piece.name):
            words.append(known[piece.name])
        elif piece.default is not None:
            words.append(_expand(piece.default, known, on_unset))
        else:
            words.append(on_unset(piece))
    return "".join(words)


def read_originals() -> dict[str, str]:
    """Return the values that variables had before the site extended them, for jobs that this job submits."""
    shell = environment.variables()
    return {
        key.removeprefix(_ORIGINAL_PREFIX): shell[key] for key in shell if key.startswith(_ORIGINAL_PREFIX)
    }


def _read_shell() -> dict[str, str]:
    """Return the non-empty variables of the user's shell, without those that describe a SLURM job."""
    shell = {"HOME": os.path.expanduser("~")} | environment.variables() | read_originals()
    return {name: value for name, value in shell.items() if value and not _JOB_VARIABLE.fullmatch(name)}


def _list_needed(text: str, where: object) -> list[str]:
    """Return the shell's variables that a value refers to; raises ConfigError for a secret among them."""
    shell = _read_shell()
    names = [reference.name for reference in _list_references(text, where) if reference.name in shell]
    for name in names:
        if secret_values({name: shell[name]}) and not os.path.exists(shell[name]):
            raise ConfigError(
                f"${name} holds a secret, which SLURM would store with the job",
                where=str(where),
                fix="write the value into a file of mode 0600, and name that file under `secrets`",
            )
    return names


# The site's variables


def sort_variables(variables: Mapping[str, str]) -> list[str]:
    """Return the variable names, ordered so that each follows the variables that it refers to.

    Raises:
        ConfigError: a value has an unknown notation, or variables refer to each other in a circle.
    """
    graph = {}
    for name in sorted(variables):
        used = {reference.name for reference in _list_references(variables[name], f"variables.{name}")}
        graph[name] = sorted(used.intersection(variables) - {name})
    try:
        return list(graphlib.TopologicalSorter(graph).static_order())
    except graphlib.CycleError as error:
        raise ConfigError(
            "the site's variables refer to each other in a cycle",
            where="variables",
            got=", ".join(error.args[1]),
            fix="replace one of the references with its literal value",
        ) from None


def _split_extension(name: str, text: str) -> tuple[str, str]:
    """Return the text before and after a variable's reference to itself in a colon-separated list.

    For ``PATH: /a:$PATH:/b`` that is ``/a:`` and ``:/b``. Both are empty if the value has no such form.
    """
    match = re.fullmatch(rf"(.+:|)\$(?:{re.escape(name)}|\{{{re.escape(name)}\}})(:.+|)", text)
    return (match[1], match[2]) if match else ("", "")


def _without_own_list(name: str, text: str) -> str:
    """Return a list such as ``/a:$PATH`` without its self-reference, for when that variable is unset.

    An empty item would mean the working directory.
    """
    before, after = _split_extension(name, text)
    return (before + after.removeprefix(":")).removesuffix(":") or text


def may_be_text(used: str, name: str, variables: Mapping[str, str]) -> bool:
    """Return whether an unset ``$used`` stays as text in the variable ``name``, as in ``5 $usd``.

    Otherwise the unset reference stops the job, which would write into a folder named ``$SCRATCH``, for
    example.
    """
    # These names are certainly meant as variables.
    if used in variables or used in ("HOME", "TMPDIR") or _JOB_VARIABLE.fullmatch(used):
        return False
    if name.startswith("LD_") and used in _LOADER_TOKENS:
        return True

    # Otherwise, guess from the value. A default, a path or a name in capitals suggests a variable.
    text = variables[name]
    if any(reference.default is not None for reference in _list_references(text)):
        return False
    words_with_reference = [word for word in text.split() if re.search(rf"\$\{{?{used}\b", word)]
    if any("/" in word for word in words_with_reference):
        return False
    return not used.isupper() or (used == "ORIGIN" and "rpath" in text)  # a linker flag for the loader


def _quote(text: str, name: str, variables: Mapping[str, str]) -> str:
    """Return the shell word for a part of a variable's value; see ``may_be_text`` for unset references."""
    words = []
    for piece in _split(text):
        if isinstance(piece, str):
            words.append(shlex.quote(piece) if piece else "")
        elif piece.default is not None:
            # An assignment splits no words, and in double quotes the default would keep its own quotes.
            words.append(f"${{{piece.name}:-{_quote(piece.default, name, variables)}}}")
        elif may_be_text(piece.name, name, variables):
            words.append(f"${{{piece.name}:-{shlex.quote(piece.written)}}}")
        else:
            words.append(f'"${{{piece.name}:?is not set, but variables.{name} of the site needs it}}"')
    return "".join(words) or "''"


def export_lines(variables: Mapping[str, str]) -> list[str]:
    """Return the shell lines that set a site's variables.

    >>> export_lines({"PATH": "/opt/bin:$PATH", "NOTE": "$$5 $(date)"})
    ["export NOTE='$5 $(date)'", 'export PATH=/opt/bin"${PATH:+:$PATH}"']
    """
    lines = []
    for name in sort_variables(variables):
        # For a list that extends itself, write the colon only if the variable has a value already.
        before, after = _split_extension(name, variables[name])
        if before:
            end = _quote(after, name, variables) if after else ""
            word = f'{_quote(before[:-1], name, variables)}"${{{name}:+:${name}}}"{end}'
        elif after:
            word = f'"${{{name}:+${name}:}}"{_quote(after[1:], name, variables)}'
        else:
            word = _quote(variables[name], name, variables)
        lines.append(f"export {name}={word}")
    return lines


def _list_extended(variables: Mapping[str, str]) -> list[str]:
    """Return the variables that refer to themselves, and so would grow if they were set twice."""
    return [
        name
        for name, text in variables.items()
        if any(reference.name == name for reference in _list_references(text))
    ]


def original_lines(variables: Mapping[str, str]) -> list[str]:
    """Return the shell lines that save the original values of extended variables at a job's start."""
    return [
        f'export {_ORIGINAL_PREFIX}{name}="${{{_ORIGINAL_PREFIX}{name}-${name}}}"'
        for name in _list_extended(variables)
    ]


def with_reset(setup: Sequence[str], variables: Mapping[str, str]) -> list[str]:
    """Return the setup lines of a job step, preceded by lines that reset the extended variables.

    The batch script has already extended them once. If there are setup lines, a list such as ``PATH`` is not
    reset: a module that is already loaded would not add its folders again, while a folder that is listed
    twice does no harm.
    """
    reset_lines = []
    for name in _list_extended(variables):
        is_list = any(_split_extension(name, variables[name]))
        if not (setup and is_list):
            reset_lines.append(f'export {name}="${_ORIGINAL_PREFIX}{name}"')
    return [*reset_lines, *setup]


def predict_variables(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the values that jobs will get for the site's variables. Unknown references stay as text."""
    known = _read_shell()
    for name in sort_variables(variables):
        text = variables[name] if name in known else _without_own_list(name, variables[name])
        known[name] = _expand(text, known, lambda unset: f"${{{unset.name}}}")
    return {name: known[name] for name in variables}


def list_passed_references(variables: Mapping[str, str]) -> list[str]:
    """Return the shell's variables that jobs need in order to expand the site's variables."""
    return [
        used
        for name, text in variables.items()
        for used in _list_needed(text, f"variables.{name}")
        if used == name or used not in variables  # the batch script itself sets the site's other variables
    ]


def find_unset_references(variables: Mapping[str, str]) -> dict[str, list[str]]:
    """Return each name that neither this shell nor SLURM sets, with the site's variables that refer to it."""
    known = {*_read_shell(), "TMPDIR"}
    unset: dict[str, list[str]] = {}
    for name in sort_variables(variables):
        for piece in _split(_without_own_list(name, variables[name])):
            if isinstance(piece, _Reference) and piece.default is None and piece.name not in known:
                unset.setdefault(piece.name, []).append(name)
        known.add(name)
    return {used: names for used, names in unset.items() if not _JOB_VARIABLE.fullmatch(used)}


# The site's paths


def _map_paths(value: Any, place: Place, change: Callable[[str, Place], str]) -> Any:
    """Return a site's plain values with each path changed."""
    if isinstance(value, Mapping):
        return {key: _map_paths(item, place.at(key), change) for key, item in value.items()}
    if isinstance(value, list):
        return [_map_paths(item, place.at(index), change) for index, item in enumerate(value)]
    if not isinstance(value, str):
        return value
    key = ".".join(place.path)
    if _PATH_KEYS.fullmatch(key):
        return change(value, place)
    match = _PATH_WORD.fullmatch(value) if _WORD_KEYS.fullmatch(key) else None
    return match[1] + change(match[2], place) if match else value


def _refuse_client_options(text: str, where: Place) -> None:
    for reference in _list_references(text, where):
        if _CLIENT_OPTION.fullmatch(reference.name):
            raise ConfigError(
                f"${reference.name} is not passed to jobs, so a job that continues the run "
                "could not read this site",
                where=str(where),
                got=text,
                fix="write the literal value, or use a variable with another name",
            )


def _is_literal(text: str, reference: _Reference, where: Place) -> bool:
    """Return whether an unset reference is part of a comment, or of the name of a file that exists."""
    if where.path[-2:] == ("flags", "comment"):
        return may_be_text(reference.name, "comment", {"comment": text})
    start, written, rest = text.partition(reference.written)
    path = start + written + re.split("[/:]", rest)[0]
    # A relative folder named $SCRATCH is what a job without the variable has left behind.
    return os.path.isabs(path) and os.path.lexists(path)


def expand_paths(
    values: Mapping[str, Any], variables: Mapping[str, str], place: Place
) -> tuple[dict[str, Any], list[str]]:
    """Expand the paths in a site file, and return its values and the shell variables that were used.

    Raises:
        ConfigError: a path refers to a variable that is not set here, or to a secret.
    """
    known = _read_shell()
    # A site's variable that cannot be fully predicted here counts as unset.
    known |= {name: "" if "${" in text else text for name, text in predict_variables(variables).items()}
    needed: list[str] = []

    def expand(text: str, where: Place) -> str:
        def keep_or_refuse(reference: _Reference) -> str:
            if _is_literal(text, reference, where):
                return reference.written
            name = reference.name
            fix = f"export {name}=VALUE, or write ${{{name}:-DEFAULT}}; $$ is a dollar sign"
            if _JOB_VARIABLE.fullmatch(name) or name in variables:
                fix = "write the path without it, since paths are expanded before a job starts"
            raise ConfigError(f"the variable {name} is not set", where=str(where), got=text, fix=fix)

        _refuse_client_options(text, where)
        needed.extend(name for name in _list_needed(text, where) if name != "HOME")  # all jobs get HOME
        return _expand(text, known, keep_or_refuse)

    return _map_paths(values, place, expand), needed


def escape_paths(values: Mapping[str, Any]) -> dict[str, Any]:
    """Escape the dollar signs in a loaded site's paths, so that reading it again does not expand them."""
    return dict(_map_paths(values, Place(""), lambda text, _: text.replace("$", "$$")))
