"""Files of rows for the tests of tasks."""

import gzip
import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import pytest

from tokenmill.run_folder.jobs.job import Piece


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str, Iterable[Mapping[str, Any]]], Piece]:
    """Writes rows to a file and gives it as a piece."""

    def write_rows(name: str, rows: Iterable[Mapping[str, Any]]) -> Piece:
        text = "".join(json.dumps(row) + "\n" for row in rows).encode()
        path = tmp_path / name
        path.write_bytes(gzip.compress(text) if name.endswith(".gz") else text)
        size = path.stat().st_size
        return Piece(url=str(path), name=f"port/{name}", file_index=0, start=0, end=size, num_bytes=size)

    return write_rows
