"""The block ``sample``, which keeps a share of the documents, chosen by a hash of their id.

Other modules use ``draw`` for random choices that are reproducible in the same way.
"""

from dataclasses import dataclass
from hashlib import blake2b
from typing import Literal

from tokenmill.data.document import Document
from tokenmill.data.filters.base import Filter
from tokenmill.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class SampleConfig:
    """Settings of the sample."""

    kind: Literal["sample"] = "sample"
    """Block type."""
    share: float
    """Share of the documents to keep, from 0 to 1."""
    seed: int = 0
    """Random seed. With the same seed, a larger sample contains every smaller one."""


class Sample(Filter, takes_batches=True):
    """Keeps a random share of the documents, the same ones regardless of order and sharding."""

    def __init__(self, config: SampleConfig) -> None:
        super().__init__(config.kind)
        if not 0 <= config.share <= 1:
            raise ConfigError("the share of a sample must be between 0 and 1", got=str(config.share))
        self._limit = int(config.share * (1 << 64))
        self._seed = str(config.seed)

    def judge(self, document: Document) -> str | None:
        """Keep the document if the hash of its id falls within the share."""
        return None if _hash(document.id, self._seed) < self._limit else "not_sampled"


def draw(identity: str, seed: str) -> float:
    """Return a pseudo-random number from 0 to 1 that depends only on an id and a seed."""
    return _hash(identity, seed) / (1 << 64)


def _hash(identity: str, seed: str) -> int:
    """Return a 64-bit hash of an id and a seed."""
    name = f"{seed}/{identity}".encode("utf-8", "surrogatepass")
    return int.from_bytes(blake2b(name, digest_size=8).digest(), "little")
