"""A .doc file is skipped if it marks text as deleted."""

import contextlib
import io
import json
import struct
from types import SimpleNamespace

import pytest

import tokenmill
from tokenmill.data.extraction.worker import Worker

BOLD = struct.pack("<HB", 0x0835, 1)
DELETED = struct.pack("<HB", 0x0800, 1)
COLOUR_LIKE_DELETED = struct.pack("<H", 0x6870) + DELETED + b"\0"


def build_streams(properties):
    """Return the streams of a document that has one run of characters with these properties."""
    document = bytearray(1536)
    struct.pack_into("<H", document, 0x02, 0xC1)
    struct.pack_into("<II", document, 0xFA, 0, 12)
    document[1024 + 8] = 100
    document[1224 : 1225 + len(properties)] = bytes([len(properties)]) + properties
    document[-1] = 1
    return {"WordDocument": bytes(document), "0Table": struct.pack("<III", 0, 1, 2)}


def test_doc_file_is_unreadable_only_if_it_marks_text_as_deleted(tmp_path, monkeypatch):
    result = json.dumps({"format": "doc", "text": "a", "attachments": [], "left_out": []})
    monkeypatch.setattr(Worker, "extract_bytes", lambda *_: SimpleNamespace(reason="", text=result))
    container = SimpleNamespace(openstream=lambda name: io.BytesIO(streams[name]))
    monkeypatch.setattr("olefile.OleFileIO", lambda _: contextlib.nullcontext(container))
    (tmp_path / "a.doc").write_bytes(b"x")
    streams = build_streams(BOLD + COLOUR_LIKE_DELETED)
    assert [document.text for document in tokenmill.read_documents(tmp_path / "a.doc")] == ["a"]
    streams = build_streams(BOLD + DELETED)
    with pytest.warns(UserWarning, match="tracked_changes .*save it as .docx"):
        assert not list(tokenmill.read_documents(tmp_path / "a.doc"))
