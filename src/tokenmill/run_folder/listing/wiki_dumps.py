"""Detects an input that has one Wikimedia dump in several forms, such as whole and in numbered parts."""

import re
from collections.abc import Iterable

from tokenmill.errors import InputError
from tokenmill.storage import paths

_DUMP_NAME = re.compile(
    r"(?P<dump>\w+-(?:\d{8}|latest)-pages-(?:articles|meta-current))(?P<multistream>-multistream)?"
    r"(?:(?P<part>\d+)\.xml(?:-p\d+p\d+)?|\.xml)(?P<compression>\.bz2|\.gz|\.zst|\.xz)?"
)


def refuse_repeated_dumps(urls: Iterable[str], where: str) -> None:
    """Raise ``InputError`` if files hold the same dump twice, so that each article would be read twice."""
    first_by_dump: dict[str, tuple[str, str]] = {}  # the form and the name of each dump's first file
    for url in urls:
        match = _DUMP_NAME.fullmatch(paths.plain_url(url).rpartition("/")[2])
        if match is None:
            continue
        form = f"{match['multistream']} parts" if match["part"] else match[0]
        first_form, first_name = first_by_dump.setdefault(match["dump"], (form, match[0]))
        if form != first_form:
            raise InputError(
                "the input has the same wiki dump twice",
                where=where,
                got=f"{first_name} and {match[0]}",
                fix="name either one whole dump, or one set of its numbered parts",
            )
