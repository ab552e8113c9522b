"""A search of every file of a run for some texts, which uses none of tokenmill's code."""

import gzip
import html
import io
import json
import re
import struct
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import zstandard
from tokenizers import Tokenizer

_ZSTD_FRAME = re.compile(re.escape(b"\x28\xb5\x2f\xfd"))
_ESCAPE = re.compile(r"\\u([0-9a-f]{4})|\\[ntr]")


def normalize(text: str) -> str:
    """Return the letters and digits of a text, without the escapes of JSON and HTML."""
    text = _ESCAPE.sub(lambda match: chr(int(match[1], 16)) if match[1] else " ", text)
    return re.sub(r"[\W_]+", "", html.unescape(text).lower())


def list_files(run: Path) -> list[Path]:
    """Return the files of a run, hidden ones included."""
    return sorted(path for path in run.rglob("*") if path.is_file() and not path.is_symlink())


def read_shard(path: Path) -> list[list[int]]:
    """Return the documents of a token shard of version 2 or 3, by the description of the format."""
    data = path.read_bytes()
    id_bytes = struct.unpack_from("<I", data, 12)[0]
    num_documents, num_tokens = struct.unpack_from("<QQ", data, len(data) - 40)
    ids = np.frombuffer(data, f"<u{id_bytes}", num_tokens, 128)
    ends = np.frombuffer(data, "<u8", num_documents, 128 + -(-num_tokens * id_bytes // 8) * 8)
    return [part.tolist() for part in np.split(ids, ends.astype(int))[:-1]]


def decompress(path: Path) -> bytes:
    """Return the content of a file of zstd."""
    return zstandard.ZstdDecompressor().stream_reader(path.read_bytes(), read_across_frames=True).read()


def read_items(path: Path) -> list[Any] | None:
    """Return the documents, rows or token sequences of a file, as other programs read them; else None."""
    if path.name.endswith(".jsonl.zst"):
        return [json.loads(line) for line in io.BytesIO(decompress(path))]
    if path.suffix == ".tokens":
        return read_shard(path)
    if path.suffix == ".parquet":
        import pyarrow.parquet

        return list(pyarrow.parquet.read_table(path).to_pylist())
    return None


def _unpack(data: bytes) -> Iterator[bytes]:
    """Yield some bytes, and all that is compressed within them."""
    yield data
    if data.startswith(b"\x1f\x8b"):
        yield gzip.decompress(data)
    if data.startswith(b"PK\x03\x04"):
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            yield from (part for name in archive.namelist() for part in _unpack(archive.read(name)))
    for frame in _ZSTD_FRAME.finditer(data):
        try:
            yield zstandard.ZstdDecompressor().decompressobj().decompress(data[frame.start() :])
        except zstandard.ZstdError:  # the four bytes came by chance
            continue


def _read_texts(path: Path, tokenizers: Sequence[Tokenizer]) -> Iterator[str]:
    data = path.read_bytes()
    yield from (part.decode(errors="replace") for part in _unpack(data))
    if path.suffix == ".parquet":
        yield str(read_items(path))
    for tokenizer in tokenizers if path.suffix in (".tokens", ".bin") else ():
        # All bytes are taken for ids, so that nothing can hide between the documents.
        ids = np.frombuffer(data, "<u2", len(data) // 2)
        yield tokenizer.decode(ids[ids < tokenizer.get_vocab_size()].tolist())


def find_traces(run: Path, needles: Sequence[str]) -> list[str]:
    """Return the files of a run that hold any of some texts, also compressed or as tokens."""
    files = list_files(run)
    sources = {path.read_text("utf-8") for path in files if re.fullmatch(r"tokenizer.*\.json", path.name)}
    tokenizers = [Tokenizer.from_str(source) for source in sources if '"model"' in source]
    wanted = list(map(normalize, needles))
    found = []
    for path in files:
        texts = map(normalize, _read_texts(path, tokenizers))
        if any(needle in text for text in texts for needle in wanted):
            found.append(path.relative_to(run).as_posix())
    return found
