"""Find the licence files of a Python wheel, for the code reader.

A wheel keeps them in its ``NAME-VERSION.dist-info`` folder rather than at the top, where they would apply to
all of its files.
"""

import posixpath
import re
from collections.abc import Iterable

from tokenmill.data.source_files.licences import states_licence
from tokenmill.data.source_files.origin import is_vendored

_METADATA = re.compile(r"([^/-]+)-[^/]*\.dist-info/METADATA")
_CREDITS = re.compile(r"(?i)notice|authors|contributors")


def find_licence_files(file_name: str, paths: Iterable[str]) -> dict[str, str]:
    """Return a wheel's own licence and metadata files, each under the top-level path it would have.

    The result is empty for any other archive, where a ``dist-info`` folder belongs to a package that was
    installed into it.

    >>> find_licence_files("a-1-py3-none-any.whl", ["a-1.dist-info/METADATA", "b-2.dist-info/METADATA"])
    {'PKG-INFO': 'a-1.dist-info/METADATA'}
    """
    paths = list(paths)
    folder = _find_own_folder(file_name, paths) if file_name.lower().endswith(".whl") else ""
    if not folder:
        return {}
    real_paths = {"PKG-INFO": f"{folder}METADATA"}
    for path in paths:
        if path.startswith(folder) and _is_own_licence(path.removeprefix(folder)):
            # The number keeps apart files that have the same name.
            real_paths[f"LICENSES/{len(real_paths)}-{posixpath.basename(path)}"] = path
    return real_paths


def _find_own_folder(file_name: str, paths: Iterable[str]) -> str:
    """Return the wheel's own ``dist-info`` folder: the only one, or the one that matches its name."""
    matches = [match for path in paths if (match := _METADATA.fullmatch(path))]
    if len(matches) > 1:
        name = _normalize(file_name.partition("-")[0])
        matches = [match for match in matches if _normalize(match[1]) == name]
    return matches[0][0].removesuffix("METADATA") if len(matches) == 1 else ""


def _normalize(name: str) -> str:
    return re.sub(r"[_.]+", "_", name).lower()


def _is_own_licence(path: str) -> bool:
    """Return whether a path inside ``dist-info`` is one of the wheel's own licence files.

    Under PEP 639, ``licenses/`` may hold files of any name. Those of vendored packages are left out, since
    vendored code is dropped.
    """
    if is_vendored(path) or _CREDITS.match(posixpath.basename(path)):
        return False
    return path.startswith("licenses/") or states_licence(path)
