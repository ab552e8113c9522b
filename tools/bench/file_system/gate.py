"""The last block of the job of ``bench/file_system``, which keeps workers busy without a processor."""

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tokenmill.data.document import Document

_PAUSE_SECONDS = 3.0


@dataclass(frozen=True, kw_only=True)
class Gate:
    """Reports its worker after a shard's last document, and goes on slowly while the gate is closed."""

    folder: str

    def process(self, documents: Iterator[Document]) -> Iterator[Document]:
        """Pass all documents on."""
        pages = list(documents)
        yield from pages
        Path(self.folder, f"{os.getpid()}.arrived").touch()
        while Path(self.folder, "closed").exists():
            time.sleep(_PAUSE_SECONDS)
            yield from pages  # a block without progress would be reported as stalled
