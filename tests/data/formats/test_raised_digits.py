"""An exponent in an old Office file does not become part of a number."""

import contextlib
import io
import struct
from types import SimpleNamespace

import pytest

from tokenmill.data.formats.raised_digits import mark_exponents


def build_word(text):
    """Return the streams of a file whose third character is raised, as do the other builders."""
    document = bytearray(1536)
    struct.pack_into("<II", document, 0xFA, 0, 12)
    document[600:603] = text
    struct.pack_into("<IIIBB", document, 1024, 600, 602, 603, 0, 100)
    struct.pack_into("<BHB", document, 1224, 3, 0x2A48, 1)
    document[-1] = 2
    return {"WordDocument": bytes(document), "0Table": struct.pack("<III", 0, 1, 2)}


def build_excel(text):
    records = [
        (0x31, bytes(8) + b"\1"),
        (0xFC, bytes(8) + struct.pack("<HBH", 3, 8, 1) + text[:1]),
        (0x3C, b"\1" + text[1:].decode().encode("utf-16-le") + struct.pack("<HH", 2, 0)),
    ]
    return {"Workbook": b"".join(struct.pack("<HH", kind, len(data)) + data for kind, data in records)}


def build_slides(text):
    styles = struct.pack("<IHIH", 4, 0, 0x800, 1) + struct.pack("<IIIIh", 2, 0, 2, 0x80000, 30)
    records = (
        struct.pack("<HHI", 0, kind, len(data)) + data for kind, data in ((4008, text), (4001, styles))
    )
    return {"PowerPoint Document": b"".join(records)}


@pytest.mark.parametrize("build", [build_word, build_excel, build_slides])
@pytest.mark.parametrize(
    ("text", "converted", "wanted"),
    [(b"106", "106 | 1060", "10^6 | 1060"), (b"km2", "km2", "km2"), (b"106", "106 | 106", None)],
)
def test_only_a_raised_number_after_a_digit_is_an_exponent(monkeypatch, build, text, converted, wanted):
    streams = build(text)
    container = SimpleNamespace(
        exists=streams.__contains__, openstream=lambda name: io.BytesIO(streams[name])
    )
    monkeypatch.setattr("olefile.OleFileIO", lambda _: contextlib.nullcontext(container))
    assert mark_exponents(converted, b"\xd0\xcf\x11\xe0") == wanted
