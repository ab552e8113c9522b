"""Writing a part of the data, and the record by which a later call finds it done."""

import gzip
import hashlib
import json
import lzma
from pathlib import Path

from tools.testdata.records import Files

from tokenmill.errors import InputError


def is_made(output: Path, name: str, checksum: str) -> bool:
    """Return whether a part was made with this checksum, and its files are unchanged."""
    try:
        record = json.loads((output / f"made/{name}.json").read_bytes())
        found = {path: _sha256((output / "data" / path).read_bytes()) for path in record["files"]}
    except (FileNotFoundError, json.JSONDecodeError):
        return False
    return bool(record == {"checksum": checksum, "files": found})


def write_part(output: Path, name: str, checksum: str, files: Files) -> None:
    """Write the files of a part and then its record; write nothing unless they have the checksum.

    The checksum is taken before compression, whose bytes depend on the version of the library.
    """
    digest = hashlib.sha256()
    contents = {}
    for path, content in files:
        digest.update(path.encode())
        if isinstance(content, bytes):
            digest.update(content)
            contents[path] = content
        else:
            digest.update(b"".join(content))
            contents[path] = b"".join(_compress(path, member) for member in content)
    if digest.hexdigest() != checksum:
        raise InputError(
            f"the part {name} has a wrong checksum",
            where="tools/testdata/sources.toml",
            expected=checksum,
            got=digest.hexdigest(),
            fix="if you changed this part or its sources, enter the new checksum under [parts]",
        )
    for path, data in contents.items():
        _write(output, f"data/{path}", data)
    record = {"checksum": checksum, "files": {path: _sha256(data) for path, data in contents.items()}}
    _write(output, f"made/{name}.json", json.dumps(record, indent=1).encode())


def _compress(path: str, data: bytes) -> bytes:
    if path.endswith(".xz"):
        return lzma.compress(data, preset=0)  # the default takes minutes
    return gzip.compress(data, compresslevel=6, mtime=0)


def _write(output: Path, path: str, data: bytes) -> None:
    (output / path).parent.mkdir(parents=True, exist_ok=True)
    scratch = output / "unfinished"  # outside data/, where tests list folders
    scratch.write_bytes(data)
    scratch.replace(output / path)


def _sha256(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()
