"""The SPDX ids of common licences, and the mapping from licence names, as users spell them, to ids.

The licence filter and the readers of source files use this module.
"""

import difflib
import re

PERMISSIVE = (
    *("0BSD", "AFL-3.0", "Apache-1.1", "Apache-2.0", "Artistic-2.0", "BlueOak-1.0.0", "BSD-1-Clause"),
    *("BSD-2-Clause", "BSD-2-Clause-Patent", "BSD-3-Clause", "BSD-3-Clause-Clear", "BSL-1.0", "CC0-1.0"),
    *("ECL-2.0", "ISC", "MIT", "MIT-0", "MulanPSL-2.0", "NCSA", "PostgreSQL", "PSF-2.0", "Python-2.0"),
    *("Ruby", "TCL", "Unicode-DFS-2016", "Unlicense", "UPL-1.0", "W3C", "WTFPL", "X11", "Zlib", "ZPL-2.1"),
)
WEAK_COPYLEFT = ("Artistic-2.0", "Ruby")
"""The ``PERMISSIVE`` licences that ScanCode counts as limited copyleft. The recipe ``code`` drops them."""
ROW_AS_SOURCE = "(row)"
"""The value of the metadata ``licence_file`` for a source file that was read from a data set's row."""
_GNU = ("AGPL-3.0", "GFDL-1.3", "GPL-2.0", "GPL-3.0", "LGPL-2.0", "LGPL-2.1", "LGPL-3.0")
KNOWN = (
    *PERMISSIVE,
    *(name + ending for name in _GNU for ending in ("", "-only", "-or-later")),
    *("BSD-4-Clause", "CC-BY-3.0", "CC-BY-4.0", "CC-BY-SA-3.0", "CC-BY-SA-4.0", "CDDL-1.0", "EPL-1.0"),
    *("EPL-2.0", "EUPL-1.1", "EUPL-1.2", "MPL-1.1", "MPL-2.0", "MS-PL", "MS-RL", "OFL-1.1", "OSL-3.0"),
)
_FILLERS = re.compile(r"\b(?:the|licen[cs]e|version|clause)\b|v(?=\d)|(?<=\d)\.0\b|[\s,-]")


def _reduce_name(name: str) -> str:
    """Return a licence name in lower case, without filler words, separators and ".0"."""
    return _FILLERS.sub("", name.lower().replace("_", " "))


_IDS = {_reduce_name(name): name for name in KNOWN}


def find_id(name: str) -> str | None:
    """Return the known SPDX id that differs from a licence name only in spelling, or None.

    A missing version is not guessed.

    >>> find_id("Apache License, Version 2.0"), find_id("GPLv3"), find_id("BSD")
    ('Apache-2.0', 'GPL-3.0', None)
    """
    return _IDS.get(_reduce_name(name))


def find_nearest_id(name: str) -> str | None:
    """Return the known SPDX id that is most similar to a licence name, or None if none is close."""
    close = difflib.get_close_matches(_reduce_name(name), _IDS, n=1)
    return _IDS[close[0]] if close else None
