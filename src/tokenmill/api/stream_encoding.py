"""Support standard streams whose encoding is not UTF-8, as in the C locale of cron and bare containers.

The command line calls this module at startup. A character that a stream cannot encode is printed as a JSON
escape, so that nothing is lost. The symbols in tokenmill's tables and messages get an ASCII spelling instead.
"""

import codecs
import functools
import io
import json
import sys
from collections.abc import Mapping

_SPELLINGS = {
    **{"…": "...", "±": "+-", "×": "x", "→": "->", "←": "<-", "≤": "<=", "≥": ">=", "≈": "~", "µ": "u"},
    **{"·": ".", "–": "-", "—": "-", "−": "-", "⟦": "[[", "⟧": "]]", "‘": "'", "’": "'", "“": '"', "”": '"'},
    **{"─": "-", "━": "=", "│": "|", "█": "#", "░": "."},
    **dict(zip("▁▂▃▄▅▆▇", "_.:-=+*", strict=True)),
}
_ERROR_HANDLER = "tokenmill"


def adapt_streams() -> None:
    """Make stdout and stderr accept any text, and make an ASCII stdin read UTF-8."""
    codecs.register_error(_ERROR_HANDLER, functools.partial(_replace, _SPELLINGS))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not codecs.lookup(stream.encoding).name.startswith("utf"):
            stream.reconfigure(errors=_ERROR_HANDLER)
    if isinstance(sys.stdin, io.TextIOWrapper) and codecs.lookup(sys.stdin.encoding).name == "ascii":
        sys.stdin.reconfigure(encoding="utf-8", errors=sys.stdin.errors)


def escape_symbols() -> None:
    """From now on, escape symbols instead of respelling them, because a program needs the exact text."""
    codecs.register_error(_ERROR_HANDLER, functools.partial(_replace, {}))


def _replace(spellings: Mapping[str, str], error: UnicodeError) -> tuple[str, int]:
    """Replace the characters that cannot be encoded. This is an error handler for ``codecs``."""
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    replacements = [spellings.get(character) or json.dumps(character)[1:-1] for character in characters]
    return "".join(replacements), error.end
