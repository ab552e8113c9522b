"""Check that a LoRA adapter is merged into the base model that it was trained on.

Training records a *fingerprint* of the base model with the adapter, and a merge compares it with the model
that it is given. A fingerprint is a sample of the weights of the matrices in the transformer blocks. A hash
would not work: the hash of a file changes with every export, and two merges of one adapter differ in their
last bits. Embeddings are left out because new tokens change them. Vectors are left out because GGUF stores
them with other values.
"""

from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor

from tokenmill.errors import IdentityError
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.huggingface.convert import exact_names_of, fold_mup_factors, shapes_of
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Fingerprint, Tuning
from tokenmill.training.checkpointing.masters import read_exact

Likeness = Literal["same", "rounded", "other", "unknown"]
"""Relation of two models' weights: equal, equal after rounding to 16 bits, different, or unknown."""
_NUM_SAMPLED = 2048  # training in bfloat16 at a low learning rate changes only a small share of the weights
_MIN_PER_MATRIX = 4
_TOLERANCE = 1e-6
"""Relative difference up to which weights are the same: a few roundings in float32."""


def take_fingerprint(source: Checkpoint) -> Fingerprint:
    """Return a checkpoint's fingerprint: a small, sorted sample of the weights of its transformer blocks.

    The muP factors are multiplied into the sampled weights, as an export to Hugging Face's format does. A
    checkpoint and its export can therefore be compared.
    """
    config = TransformerConfig(**source.state.model)
    shapes = shapes_of(config)
    # Sample equally many weights from each matrix of the transformer blocks.
    roundable = shapes.keys() - exact_names_of(config)  # a 16-bit copy does not round the excluded weights
    names = [name for name in sorted(roundable) if name.startswith("layers.") and len(shapes[name]) > 1]
    num_per_matrix = max(_MIN_PER_MATRIX, _NUM_SAMPLED // max(1, len(names)))

    def read_sample(name: str) -> Tensor:
        # Read the first values of the matrix's middle row.
        *outer, width = shapes[name]
        offset = (*(size // 2 for size in outer), 0)
        return read_exact(source, f"model.{name}", offset, (*(1 for _ in outer), min(num_per_matrix, width)))

    read_exported = fold_mup_factors(config, read_sample)
    sample: list[float] = []
    for name in names:
        finite_values = read_exported(name).float().nan_to_num(0, 0, 0)
        sample += finite_values.flatten().tolist()
    implementation = "tokenmill" if config.transformers is None else "transformers"
    # Sorted by value, since transformers' implementation has other names for the same matrices.
    return Fingerprint(sample=tuple(sorted(sample)), implementation=implementation)


def compare_fingerprints(one: Fingerprint, other: Fingerprint) -> Likeness:
    """Return whether two models have the same weights, the same after rounding, or other weights.

    Returns "unknown" if the fingerprints differ but come from different model implementations.
    """
    first, second = (torch.tensor(fingerprint.sample, dtype=torch.float32) for fingerprint in (one, other))
    if len(first) == len(second):
        if _is_rounded_copy(first, second, torch.float32):
            return "same"
        for dtype in (torch.bfloat16, torch.float16):
            if _is_rounded_copy(first, second, dtype) or _is_rounded_copy(second, first, dtype):
                return "rounded"
    # One implementation may join or transpose the matrices that the other keeps apart.
    return "other" if one.implementation == other.implementation else "unknown"


def _is_rounded_copy(copy: Tensor, original: Tensor, dtype: torch.dtype) -> bool:
    """Return whether ``copy`` is ``original`` rounded to ``dtype``, allowing for ``_TOLERANCE``."""
    slack = _TOLERANCE * (original.abs() + original.abs().mean())
    low = (original - slack).to(dtype)
    high = (original + slack).to(dtype)
    return bool(((low <= copy) & (copy <= high) & (copy == copy.to(dtype))).all())


@dataclass(frozen=True)
class BaseCheck:
    """The result of comparing a model with an adapter's base."""

    likeness: Likeness
    warning: str = ""


def check_base(adapter: Tuning, source: Checkpoint, *, job: str, allows_other: bool) -> BaseCheck:
    """Compare a model with the base model that an adapter was trained on.

    Args:
        adapter: the adapter's fine-tuning history, which has the fingerprint of its base model.
        source: the checkpoint into which the adapter is to be merged.
        job: the name of the merging job, for the error message.
        allows_other: return a warning for different weights, instead of raising an error.

    Raises:
        IdentityError: the weights differ, and ``allows_other`` is false.
    """
    trained_on = adapter.before_adapter().describe()
    given = Tuning.from_extra(source.state.extra).describe() or source.url.rpartition("/")[0]
    if adapter.trained_on is None:
        named = f"It names {trained_on} as its base model" if trained_on else "It names no base model"
        return BaseCheck(
            "unknown",
            "The adapter does not record the weights that it was trained on, so only their shapes were "
            f"checked. {named}, and was merged into {given}.",
        )
    trained_on = trained_on or "a model that has no published name"
    likeness = compare_fingerprints(adapter.trained_on, take_fingerprint(source))
    if likeness == "other" and not allows_other:
        raise IdentityError(
            "the adapter was trained on a base model with different weights",
            where=f"job {job}, input checkpoint",
            expected=trained_on,
            got=f"{given}, whose weights are different",
            fix="pass the --model that the adapter was trained with; to merge into these weights "
            f"anyway (a quantized copy, for example): --set jobs.{job}.config.allow_other_base=true",
        )
    warnings = {
        "same": "",
        "rounded": f"The weights of {given} equal those of the adapter's base only if both are rounded to 16 "
        f"bits. Such rounding can undo fine-tuning at a low learning rate. The base was {trained_on}.",
        "other": f"The adapter was trained on {trained_on}, but was merged into {given}, whose weights "
        "are different. Evaluate the merged model.",
        "unknown": f"The weights of {given} could not be compared with the adapter's base, {trained_on}. "
        f"To compare them, append #implementation={adapter.trained_on.implementation} to the model's path.",
    }
    return BaseCheck(likeness, warnings[likeness])
