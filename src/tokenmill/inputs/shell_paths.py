"""``~`` and ``$VAR`` in paths that no shell has seen: in quotes, after ``KEY=``, or in a file."""

import os
import re

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import InputError

__all__: list[str] = []

_VARIABLE = re.compile(r"(?<![^/])\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}", re.ASCII)
"""Without braces a variable must begin a name, since names such as ``~$book.xlsx`` have a dollar sign too.
The references of recipes, such as ``${inputs.NAME}``, have a dot and do not match."""


def expand_path(text: str, where: str) -> str:
    """Return a path with its home folder and its variables, unless files have these very characters.

    A web address stays as it is, since a variable there may be a secret, which would then be recorded.

    Raises:
        InputError: a variable is not set or is empty, or there is no such user.
    """
    if storage.is_web(text):
        return text
    path = os.path.expanduser(text)
    if path.startswith("~"):
        if not os.path.lexists(path.partition("/")[0]):
            fix = f"for your own home folder, write ~/{text[1:]}"
            raise InputError("a path begins with the home of an unknown user", where=where, got=text, fix=fix)
        path = os.path.join(os.getcwd(), path)
    expanded = ""
    end = 0
    for match in _VARIABLE.finditer(path):
        expanded += path[end : match.start()]
        end = match.end()
        name = match[1] or match[2]
        if _is_literal(expanded + match[0], path[end:]):
            expanded += match[0]
        elif variable(name):
            expanded += variable(name)
        else:
            fix = f"export {name}=VALUE, or write the path without the variable"
            raise InputError(f"the variable {name} is not set, or is empty", where=where, got=text, fix=fix)
    return expanded + path[end:]


def expand_local_path(text: str, where: str) -> str:
    """As ``expand_path``, but a remote URL stays as it is, so that parsing a command asks no server."""
    if text.startswith("file://"):
        return "file://" + expand_path(text.removeprefix("file://"), where)
    return text if "://" in text else expand_path(text, where)


def _is_literal(start: str, rest: str) -> bool:
    """Return whether the name in which ``start`` ends exists; options or ``:job.port`` may follow it."""
    tail = rest.partition("/")[0]
    candidates = {start + tail, start + re.split("[#:]", tail)[0]}
    if storage.is_local(start):
        return any(os.path.lexists(each) or storage.list_files(each) for each in candidates)
    # The name of a bucket or a repository has no dollar, and a request for one would be refused.
    is_key = start.count("/") > (4 if storage.is_hub(start) else 2)
    return is_key and any(map(storage.list_files, candidates))
