"""Paths as people type them, where no shell has expanded them: ``--run-dir=~/out``, or ``"$SCRATCH/out"``."""

import os
import re

from tokenmill.environment import variable
from tokenmill.errors import ConfigError

__all__: list[str] = []

_VARIABLE = re.compile(r"(?<![^/])\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}", re.ASCII)
"""Without braces a variable must begin a name, since names such as ``~$book.xlsx`` have a dollar sign too."""


def expand_path(text: str, where: str) -> str:
    """Return a local path with ``~`` and environment variables expanded; a URL stays as it is.

    Raises:
        ConfigError: the user or the variable is unknown, and no file has that literal name.
    """
    if text.startswith("file://"):
        return "file://" + expand_path(text.removeprefix("file://"), where)
    if "://" in text:
        return text
    path = os.path.expanduser(text)
    if re.match(r"~[\w.-]*(/|$)", path) and not os.path.lexists(path.partition("/")[0]):
        raise ConfigError(
            "the path begins with the home folder of an unknown user",
            where=where,
            got=text,
            fix=f"for your own home folder, write ~/{text[1:]}",
        )

    def substitute(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if value := variable(name):
            return value
        if os.path.lexists(path[: match.end()] + path[match.end() :].partition("/")[0]):
            return match[0]
        raise ConfigError(
            f"the path uses the environment variable {name}, which is not set",
            where=where,
            got=text,
            fix=f"export {name}=FOLDER, or write the path in full",
        )

    return path if os.path.lexists(path) else _VARIABLE.sub(substitute, path)
