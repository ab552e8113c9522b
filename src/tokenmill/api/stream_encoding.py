"""Standard streams whose encoding is not UTF-8, as in the C locale of cron jobs and bare containers.

A character that a stream cannot encode is printed as JSON would escape it, so that nothing is lost. The
symbols of tables and messages get a spelling in ASCII.
"""

import codecs
import functools
import io
import json
import sys
from collections.abc import Mapping

__all__: list[str] = []

_SPELLINGS = {
    **{"…": "...", "±": "+-", "×": "x", "→": "->", "←": "<-", "≤": "<=", "≥": ">=", "≈": "~", "µ": "u"},
    **{"·": ".", "–": "-", "—": "-", "−": "-", "⟦": "[[", "⟧": "]]", "‘": "'", "’": "'", "“": '"', "”": '"'},
    **{"─": "-", "━": "=", "│": "|", "█": "#", "░": "."},
    **dict(zip("▁▂▃▄▅▆▇", "_.:-=+*", strict=True)),
}
_ERROR_HANDLER = "tokenmill"


def adapt_streams() -> None:
    """Let stdout and stderr take any text, and an ASCII stdin read UTF-8, which includes ASCII."""
    codecs.register_error(_ERROR_HANDLER, functools.partial(_replace, _SPELLINGS))
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not codecs.lookup(stream.encoding).name.startswith("utf"):
            stream.reconfigure(errors=_ERROR_HANDLER)
    if isinstance(sys.stdin, io.TextIOWrapper) and codecs.lookup(sys.stdin.encoding).name == "ascii":
        sys.stdin.reconfigure(encoding="utf-8", errors=sys.stdin.errors)


def escape_symbols() -> None:
    """Escape symbols too from now on, since a program reads the output and must get the exact text."""
    codecs.register_error(_ERROR_HANDLER, functools.partial(_replace, {}))


def _replace(spellings: Mapping[str, str], error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    characters = error.object[error.start : error.end]
    return "".join(spellings.get(one) or json.dumps(one)[1:-1] for one in characters), error.end
