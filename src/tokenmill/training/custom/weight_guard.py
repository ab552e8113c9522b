"""Notices a callback's direct changes of parameters, which the master weights or a gathering would undo.

Version counters miss changes through ``.data``, so the values are compared, by a fingerprint.
"""

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from tokenmill.base.internals import require_internal
from tokenmill.parallel.sharded_weights import shards_of
from tokenmill.training.parallel_model import ParallelModel

__all__: list[str] = []


class WeightGuard:
    """Compares this rank's weights with those at the last ``accept``."""

    def __init__(self, model: ParallelModel) -> None:
        self._model = model
        self._changed: list[str] = []
        self.accept()

    def accept(self) -> None:
        """Take the current weights for the right ones."""
        self._marks = self._mark()

    def find_change(self) -> str:
        """Return the name of a parameter that has changed; empty if none has."""
        return next(iter(self._changed or _differing(self._marks, self._mark())), "")

    @contextlib.contextmanager
    def watching_gathered(self) -> Iterator[None]:
        """For a while, also compare the copies that ``model.whole_weights()`` gathers and then frees."""
        model = self._model
        gathering = model.whole_weights

        @contextlib.contextmanager
        def whole_weights() -> Iterator[None]:
            with gathering():
                before = _fingerprints(self._parameters())
                yield
                self._changed += _differing(before, _fingerprints(self._parameters()))

        vars(model)["whole_weights"] = whole_weights
        try:
            yield
        finally:
            del vars(model)["whole_weights"]

    def _parameters(self) -> dict[str, Tensor]:
        return {name: each for buckets in self._model.buckets for name, each in buckets.parameters.items()}

    def _mark(self) -> dict[str, object]:
        rows = {name: each.values for buckets in self._model.buckets for name, each in buckets.rows.items()}
        of_rows = _fingerprints(rows)
        # A sharded parameter is a placeholder, which ``rows`` do not see; any parameter may get new memory.
        is_sharded = any(map(shards_of, self._model.chunks))
        if is_sharded:
            require_internal("torch.Tensor._version", "the check that custom code leaves the weights alone")
        return {
            name: (of_rows.get(name), each.data_ptr(), each._version if is_sharded else 0)
            for name, each in self._parameters().items()
        }


def _fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    """Return the bits of each tensor's fingerprint; as bits, NaN equals itself."""
    numbers = [_fingerprint(tensor) for tensor in tensors.values()]
    bits = torch.stack(numbers).view(torch.int64).tolist() if numbers else []
    return dict(zip(tensors, bits, strict=True))


def _fingerprint(tensor: Tensor) -> Tensor:
    """Return a sum of row norms, row sums and column sums, weighted by place so that a permutation shows."""
    dtype = torch.promote_types(tensor.dtype, torch.float32)
    rows = tensor.detach() if tensor.dim() > 1 else tensor.detach().reshape(1, tensor.numel())
    parts = (
        torch.linalg.vector_norm(rows, dim=-1, dtype=dtype),
        rows.sum(-1, dtype=dtype),
        rows.sum(tuple(range(rows.dim() - 1)), dtype=dtype),
    )
    values = torch.cat([part.flatten() for part in parts]).double()
    return (values * torch.arange(1, len(values) + 1, dtype=values.dtype, device=values.device)).sum()


def _differing(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    return [name for name in before if before[name] != after[name]]
