"""One rank of any world in this process, on torch's real ProcessGroupNCCL; for counting cases."""

import collections
import ctypes
import functools
import os
import time
import types
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.null_cuda.device import STUB
from torch import distributed

from tokenmill.config.values import plain
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel import collectives, expert_parallel
from tokenmill.parallel.collectives import Group, World
from tokenmill.parallel.mesh import Mesh
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.training.loader import Batch

__all__ = ["load_experts_evenly", "loader", "source", "world_of"]

_ID_BYTES = 128
_SPLIT_GROUP = distributed.split_group
_stores: list[object] = []
"""Python's side of a store must outlive torch's, which calls it."""
_gathers: collections.Counter[int] = collections.Counter()


class _AnyStore(distributed.Store):  # type: ignore[name-defined, misc]
    """A store in which every other rank has already been."""

    def set(self, key: str, value: object) -> None:
        pass

    def get(self, key: str) -> bytes:
        return bytes(_ID_BYTES)

    def add(self, key: str, value: int) -> int:
        return 1 << 20

    def wait(self, keys: object, timeout: object = None) -> None:
        pass

    def check(self, keys: object) -> bool:
        return False

    def clone(self) -> "_AnyStore":
        return self


def world_of(rank: int, mesh: Mesh) -> World:
    """A rank's world. Collectives move nothing; of gathered objects it gets its own from every rank."""
    collectives._gather_bytes = _gather_bytes
    distributed.split_group = _split_group  # type: ignore[assignment]
    store: Any = types.SimpleNamespace(handle=_AnyStore(), meet=lambda *_, **__: None)
    _stores.append(store)
    return World(rank=rank, mesh=mesh, device=torch.device("cuda", 0), store=store, timeout_seconds=1800)


def _split_group(*, split_ranks: list[list[int]], **options: Any) -> Any:
    """Give the stub the size of this rank's group, without which an all-to-all would send nothing."""
    own = next(ranks for ranks in split_ranks if distributed.get_rank() in ranks)
    ctypes.c_int.in_dll(STUB, "null_split_size").value = len(own)
    return _SPLIT_GROUP(split_ranks=split_ranks, **options)


def _gather_bytes(data: bytes, group: Group) -> list[bytes]:
    """The rank's own message; in a trace, where the other ranks run too, theirs, through files."""
    if "NULL_GPU_TRACE" not in os.environ or "NULL_GPU_TIMED" in os.environ:
        return [data] * group.size
    ranks = distributed.get_process_group_ranks(group.handle)
    _gathers[key := hash(tuple(ranks))] += 1
    folder = Path(os.environ["NULL_GPU_TRACE"]).with_name(f"gather{key}-{_gathers[key]}")
    folder.mkdir(exist_ok=True)
    own = folder / f"{distributed.get_rank()}.new"
    own.write_bytes(data)
    own.rename(own.with_suffix(""))
    while not all((folder / str(rank)).exists() for rank in ranks):
        time.sleep(0.02)
    return [(folder / str(rank)).read_bytes() for rank in ranks]


def load_experts_evenly(factor: float = 1.0) -> None:
    """Make up the sizes of the experts' messages; this rank receives ``factor`` times what it sends."""

    class EvenCounts(expert_parallel.RowCounts):
        def __init__(self, parts: Sequence[torch.Tensor], num_experts: int, group: Group) -> None:
            super().__init__(parts, num_experts, group)
            self._sent = [
                [len(range(rank, part.numel(), group.size)) for rank in range(group.size)] for part in parts
            ]

        @functools.cached_property
        def sizes(self) -> list[list[list[int]]]:
            assert super().sizes  # for its wait; all values read as zeros
            return [[sent, [round(factor * size) for size in sent]] for sent in self._sent]

    mock.patch.object(expert_parallel, "RowCounts", EvenCounts).start()


def loader(seq_len: int, *, mask_documents: bool = False) -> Any:
    """A trainer's loader of zeros, in documents of 1,000 tokens."""

    def batch(indices: Sequence[int]) -> Batch:
        ids = torch.zeros(len(indices), seq_len, dtype=torch.int64)
        return Batch(
            inputs=ids, labels=ids, documents=ids + torch.arange(seq_len) // 1000 if mask_documents else None
        )

    return types.SimpleNamespace(batch=batch, expect=lambda _: None)


def source(config: TransformerConfig) -> Any:
    """A checkpoint in bfloat16 whose tensors take no memory of the host, since they are never written."""

    def read(name: str, offset: object = None, shape: Sequence[int] = ()) -> torch.Tensor:
        return torch.empty(shape, dtype=torch.bfloat16, device="cuda")

    state = State(step=0, consumed_tokens=0, model=plain(config), extra={})
    return types.SimpleNamespace(
        url="model", state=state, names=(), close=lambda: None, limit_mapped_memory=lambda: None, read=read
    )
