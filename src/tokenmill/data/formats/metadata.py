"""Make a record's metadata writable as JSON.

The parsers of input files accept more than ``document.to_line`` can write, so the readers check here.
"""

from typing import Any

import orjson

from tokenmill.data.formats.big_integers import store_big_integers


def make_writable(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return metadata with integers beyond 64 bits turned into strings.

    >>> make_writable({"sizes": [2**64 - 1, 2**64]})
    {'sizes': [18446744073709551615, '18446744073709551616']}

    Raises:
        orjson.JSONEncodeError: the metadata is nested too deeply, or a value has no form in JSON.
        RecursionError: the metadata is nested too deeply even for Python.
    """
    try:
        orjson.dumps((metadata,))  # the tuple adds one level of nesting, as a document's line does
    except orjson.JSONEncodeError:
        metadata, _ = store_big_integers(metadata)
        orjson.dumps((metadata,))
    return metadata
