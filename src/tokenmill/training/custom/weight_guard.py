"""Detect a callback that changes parameters directly, instead of through ``edit_weights``.

Such a change would be silently undone by the master weights or by the next all-gather. ``Callbacks`` uses
this module around every call of a user's callback. Torch's version counters miss changes through ``.data``,
so the values are compared by a fingerprint.
"""

import contextlib
from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from tokenmill.base.internals import require_internal
from tokenmill.parallel.sharded_weights import shards_of
from tokenmill.training.parallel_model import ParallelModel


class WeightGuard:
    """Compares this rank's weights with their state at the last ``accept``."""

    def __init__(self, model: ParallelModel) -> None:
        self._model = model
        self._changed: list[str] = []  # parameters that were changed in their gathered copies
        self.accept()

    def accept(self) -> None:
        """Record the current weights as the state to compare against."""
        self._marks = self._read_marks()

    def find_change(self) -> str:
        """Return the name of a parameter that has changed, or "" if none has."""
        changed_names = self._changed or _differing(self._marks, self._read_marks())
        return changed_names[0] if changed_names else ""

    @contextlib.contextmanager
    def watching_gathered(self) -> Iterator[None]:
        """Within the ``with`` block, also watch the temporary copies that ``whole_weights()`` gathers."""
        model = self._model
        original_whole_weights = model.whole_weights

        @contextlib.contextmanager
        def whole_weights() -> Iterator[None]:
            with original_whole_weights():
                before = _fingerprints(self._parameters())
                yield
                self._changed += _differing(before, _fingerprints(self._parameters()))

        # Shadow the method on this one instance.
        vars(model)["whole_weights"] = whole_weights
        try:
            yield
        finally:
            del vars(model)["whole_weights"]

    def _parameters(self) -> dict[str, Tensor]:
        return {
            name: parameter
            for buckets in self._model.buckets
            for name, parameter in buckets.parameters.items()
        }

    def _read_marks(self) -> dict[str, object]:
        """Return for each parameter the marks that reveal a change.

        These are its fingerprint, its address and, if it is sharded, its version counter.
        """
        rows = {
            name: own_rows.values
            for buckets in self._model.buckets
            for name, own_rows in buckets.rows.items()
        }
        fingerprints = _fingerprints(rows)
        # A sharded parameter is a placeholder whose changes do not show in ``rows``, so use its version
        # counter. The address shows a parameter whose memory was replaced.
        is_sharded = any(map(shards_of, self._model.chunks))
        if is_sharded:
            require_internal("torch.Tensor._version", "the check that custom code leaves the weights alone")
        return {
            name: (fingerprints.get(name), parameter.data_ptr(), parameter._version if is_sharded else 0)
            for name, parameter in self._parameters().items()
        }


def _fingerprints(tensors: Mapping[str, Tensor]) -> dict[str, object]:
    """Return each tensor's fingerprint as an integer of its bits, so that NaN compares equal to itself."""
    numbers = [_fingerprint(tensor) for tensor in tensors.values()]
    bits = torch.stack(numbers).view(torch.int64).tolist() if numbers else []
    return dict(zip(tensors, bits, strict=True))


def _fingerprint(tensor: Tensor) -> Tensor:
    """Return a checksum of a tensor, from its row norms, row sums and column sums.

    These are weighted by their position, so that a permutation changes the result.
    """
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
