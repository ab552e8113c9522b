"""The licence of a Python wheel, which is in its folder ``NAME-VERSION.dist-info`` and not at its top."""

import posixpath
import re
from collections.abc import Iterable

from tokenmill.data.source_files.licences import states_licence
from tokenmill.data.source_files.origin import is_vendored

__all__: list[str] = []

_METADATA = re.compile(r"([^/-]+)-[^/]*\.dist-info/METADATA")
_CREDITS = re.compile(r"(?i)notice|authors|contributors")


def find_licence_files(file_name: str, paths: Iterable[str]) -> dict[str, str]:
    """Return the paths of a wheel's own licences and metadata, by those that they would have at its top.

    Any other archive has none: a ``dist-info`` there is that of a package that was installed into it.

    >>> find_licence_files("a-1-py3-none-any.whl", ["a-1.dist-info/METADATA", "b-2.dist-info/METADATA"])
    {'PKG-INFO': 'a-1.dist-info/METADATA'}
    """
    paths = list(paths)
    folder = _find_own_folder(file_name, paths) if file_name.lower().endswith(".whl") else ""
    if not folder:
        return {}
    found = {"PKG-INFO": f"{folder}METADATA"}
    for path in paths:
        if path.startswith(folder) and _is_own_licence(path.removeprefix(folder)):
            found[f"LICENSES/{len(found)}-{posixpath.basename(path)}"] = path
    return found


def _find_own_folder(file_name: str, paths: Iterable[str]) -> str:
    """Return the only ``dist-info`` at the top, or of several the one that the file is named after."""
    matches = [match for path in paths if (match := _METADATA.fullmatch(path))]
    if len(matches) > 1:
        name = _normalize(file_name.partition("-")[0])
        matches = [match for match in matches if _normalize(match[1]) == name]
    return matches[0][0].removesuffix("METADATA") if len(matches) == 1 else ""


def _normalize(name: str) -> str:
    return re.sub(r"[_.]+", "_", name).lower()


def _is_own_licence(path: str) -> bool:
    """``licenses/`` has files of any name (PEP 639), also those of vendored packages, which are dropped."""
    if is_vendored(path) or _CREDITS.match(posixpath.basename(path)):
        return False
    return path.startswith("licenses/") or states_licence(path)
