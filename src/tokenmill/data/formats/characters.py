"""Repair strings that have lone surrogates or invalid UTF-8, for the readers of all formats.

Readers decode with ``surrogateescape``, which keeps invalid bytes as U+DC80 to U+DCFF. They become U+FFFD and
the document is kept. Surrogates encoded one by one, as by Java and older databases (CESU-8, Unicode Technical
Report 26), are joined to their character.
"""

import re
from typing import Any

from tokenmill.data.formats.account import Account
from tokenmill.data.formats.text_encoding import is_wide_encoding
from tokenmill.data.text.stray_bytes import is_mostly_utf8, names_utf8

_SURROGATE = re.compile("[\ud800-\udfff]")


def repair_strings(value: Any, encoding: str, account: Account) -> Any:
    """Return a JSON value in which every string can be encoded as UTF-8.

    A string that is not UTF-8, even apart from stray bytes, is decoded with ``encoding``, if that is given.
    """
    if isinstance(value, str):
        return _repair_text(value, encoding, account) if _SURROGATE.search(value) else value
    if isinstance(value, dict):
        return {
            repair_strings(key, encoding, account): repair_strings(item, encoding, account)
            for key, item in value.items()
        }
    if isinstance(value, list):
        return [repair_strings(item, encoding, account) for item in value]
    return value


def _repair_text(text: str, encoding: str, account: Account) -> str:
    """Repair a string that has surrogates, which come from invalid bytes or from JSON escapes."""
    try:
        data = text.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        # Some surrogate does not stand for an invalid byte, so it is half of a UTF-16 pair.
        return _join_surrogates(text, account)
    is_named = bool(encoding) and not is_wide_encoding(encoding)
    if is_named and not names_utf8(encoding) and not is_mostly_utf8(data):
        decoded = data.decode(encoding, "replace")
        if "\ufffd" in decoded:
            account.note("replaced_bytes")
        return decoded
    try:
        return _join_surrogates(data.decode("utf-8", "surrogatepass"), account)
    except UnicodeDecodeError:
        repaired = data.decode("utf-8", "replace")
    if is_named:
        account.note("replaced_bytes")
    else:
        account.replace(data)  # too many such texts fail the job, which then asks for the encoding
    return repaired


def _join_surrogates(text: str, account: Account) -> str:
    """Join surrogate pairs to their characters, and replace each lone surrogate with U+FFFD."""
    repaired = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    if repaired.count("\ufffd") > text.count("\ufffd"):
        account.note("half_surrogate")
    return repaired
