"""Reads runs for ``faults/sequences`` by docs/reference/file-formats.md. It shares no code with tokenmill."""

import hashlib
import json
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path

import pyarrow.parquet
import zstandard
from tokenizers import Tokenizer


def list_jobs(run: Path) -> dict[str, Path]:
    """Return the current folder of each job."""
    return {row["name"]: run / row["folder"] for row in json.loads((run / "run.json").read_text())["jobs"]}


def is_complete(run: Path) -> bool:
    """Return whether all current jobs have a manifest."""
    return all((job / "manifest.json").exists() for job in list_jobs(run).values())


def digest_weights(job: Path) -> str:
    """Return the digest of a training's result; empty if it has none, or a file is missing."""
    if not (job / "manifest.json").exists():
        return ""
    outputs = json.loads((job / "manifest.json").read_text())["outputs"]
    paths = [job / each["path"] for each in outputs if each["name"].startswith(("checkpoint/", "adapter/"))]
    if not all(path.exists() for path in paths):
        return ""
    return hashlib.sha256(
        b"".join(path.read_bytes() for path in paths if path.suffix == ".safetensors")
    ).hexdigest()


def find_tokenizer(corpus: Path) -> Path:
    """Return the file of a corpus's tokenizer."""
    [path] = list_jobs(corpus)["tokenizer"].glob("data/tokenizer/tokenizer.*.json")
    return path


def stat_files(folder: Path) -> dict[Path, int]:
    """Return the time at which each file below a folder was written."""
    return {path: path.stat().st_mtime_ns for path in _list_files(folder)}


def _list_files(folder: Path) -> Iterator[Path]:
    return (path for path in folder.rglob("*") if path.is_file() and not path.is_symlink())


class MarkFinder:
    """Finds words in documents, Parquet files, token shards, examples and any plain file."""

    def __init__(self, corpus: Path) -> None:
        self._tokenizer = Tokenizer.from_file(str(find_tokenizer(corpus)))

    def find(self, folder: Path, marks: Iterable[str]) -> list[Path]:
        """Return the files below a folder that hold one of some words."""
        forms = [form for mark in marks for form in self._list_forms(mark)]
        found = []
        for path in _list_files(folder) if forms else ():
            content = _read_content(path)
            if any(form in content for form in forms):
                found.append(path)
        return found

    def _list_forms(self, mark: str) -> list[bytes]:
        ids = [self._tokenizer.token_to_id(letter) for letter in mark]
        texts = [mark, ",".join(map(str, ids)), ", ".join(map(str, ids))]
        return [
            *(text.encode() for text in texts),
            *(struct.pack(f"<{len(ids)}{size}", *ids) for size in "HI"),
        ]


def _read_content(path: Path) -> bytes:
    if path.suffix == ".safetensors":
        return b""
    if path.suffix == ".parquet":
        return repr(pyarrow.parquet.ParquetFile(path).read(use_threads=False).to_pylist()).encode()
    if path.suffix == ".zst":
        return zstandard.ZstdDecompressor().stream_reader(path.read_bytes(), read_across_frames=True).read()
    return path.read_bytes()
