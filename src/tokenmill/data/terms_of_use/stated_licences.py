"""Read the licences that a document's metadata states, under the keys that data sets commonly use.

The code reader and the filters for licences and consent share this function, so they accept the same keys.
"""

import math

from tokenmill.data.document import Document
from tokenmill.errors import ConfigError

KEYS = ("licence", "license", "licences", "licenses", "detected_licenses", "max_stars_repo_licenses")
"""The metadata keys that may hold licences. The last two are those of The Stack v2 and v1."""


def read_licences(document: Document, key: str = "licence") -> list[str]:
    """Return the licence expressions under a metadata key, ignoring its case and its c/s spelling.

    With the default key, all of ``KEYS`` are read.

    Raises:
        ConfigError: a value is neither a string nor a list of strings.
    """
    wanted_keys: tuple[str, ...] = KEYS
    if key != "licence":
        key = key.lower()
        wanted_keys = (key, key.replace("licens", "licenc"), key.replace("licenc", "licens"))
    licences = []
    for name, value in document.metadata.items():
        if str(name).lower() not in wanted_keys:
            continue
        items = value if isinstance(value, list | tuple) else [value]
        for item in items:
            is_missing = item is None or (isinstance(item, float) and math.isnan(item))  # pandas writes NaN
            if isinstance(item, str):
                licences.append(item.strip())
            elif not is_missing:
                raise ConfigError(
                    "a document's licence is neither a string nor a list of strings",
                    where=f"document {document.id!r}, metadata {name}",
                    expected='"MIT" or ["MIT", "Apache-2.0"]',
                    got=f"{value!r:.200}",
                    fix="store SPDX ids under this key, or set another licence_key in code_licence",
                )
    return list(filter(None, licences))
