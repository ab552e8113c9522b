"""The documents of several token shards as one sequence, for checks of what a job has written."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tokenmill.tokens.shards import TokenShard


class TokenDataset:
    """Random access to the documents of many token shards. Each document includes its end token."""

    def __init__(self, shards: Sequence[TokenShard]) -> None:
        self.shards = list(shards)
        self._starts = np.cumsum([0, *map(len, self.shards)])

    def __len__(self) -> int:
        return int(self._starts[-1])

    def __getitem__(self, index: int) -> NDArray[Any]:
        """Return the token ids of a document. A negative index counts from the end.

        Raises:
            IndexError: there is no such document.
        """
        position = index + len(self) if index < 0 else index
        if not 0 <= position < len(self):
            raise IndexError(f"document {index} is out of range: there are {len(self)} documents")
        number = int(np.searchsorted(self._starts, position, side="right")) - 1
        return self.shards[number].document(position - int(self._starts[number]))

    def verify(self) -> None:
        """Check all shards against their checksums, and raise ``FormatError`` at the first damaged one."""
        for shard in self.shards:
            shard.verify()
