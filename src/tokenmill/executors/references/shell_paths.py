"""Expand ``~`` and ``$VAR`` in paths that the shell has left as they are.

That happens to paths in quotes, after ``KEY=``, or in a file. Command-line parsing, recipes and the Python
API all call this module.
"""

import os
import re

from tokenmill import storage
from tokenmill.base.environment import variable
from tokenmill.errors import InputError

_VARIABLE = re.compile(r"(?<![^/])\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}", re.ASCII)
"""Matches ``$VAR`` or ``${VAR}`` in a path.

Without braces, a variable must start a path component, since file names such as ``~$book.xlsx`` have a dollar
sign too. A recipe's references, such as ``${inputs.NAME}``, have a dot and do not match.
"""


def expand_path(text: str, where: str) -> str:
    """Expand ``~`` and environment variables in a path, unless a file literally has such a name.

    A web address is returned unchanged, since a variable in it may be a secret, which would then be recorded.

    Raises:
        InputError: a variable is not set or is empty, or there is no such user.
    """
    if storage.is_web(text):
        return text
    path = os.path.expanduser(text)
    if path.startswith("~"):
        if not os.path.lexists(path.partition("/")[0]):
            fix = f"for your own home folder, write ~/{text[1:]}"
            raise InputError(
                "the path starts with ~USER, but that user does not exist", where=where, got=text, fix=fix
            )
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
    """Expand a path as ``expand_path`` does, but leave a remote URL unchanged.

    Parsing a command thus sends no request to a server.
    """
    if text.startswith("file://"):
        return "file://" + expand_path(text.removeprefix("file://"), where)
    return text if "://" in text else expand_path(text, where)


def _is_literal(start: str, rest: str) -> bool:
    """Return whether the path component in which ``start`` ends exists literally, with its ``$``.

    ``rest`` is the text after ``start``. Options or ``:job.port`` may follow the component.
    """
    tail = rest.partition("/")[0]
    candidates = {start + tail, start + re.split("[#:]", tail)[0]}
    if storage.is_local(start):
        return any(os.path.lexists(candidate) or storage.list_files(candidate) for candidate in candidates)
    # The name of a bucket or repository cannot contain a dollar sign, and a request for one would be refused.
    # So look only if the component comes after that name, which is the case beyond this number of slashes.
    is_key = start.count("/") > (4 if storage.is_hub(start) else 2)
    return is_key and any(map(storage.list_files, candidates))
