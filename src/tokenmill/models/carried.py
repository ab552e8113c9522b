"""The record of a model's *carried* tensors, which jobs pass on without loading or training them.

    published files ──import──► carried.published.NAME ──every job that writes a model──► export
    the encoders of a model that transformers runs ──import──► carried.unused.NAME
    model.mtp.K.… ──a job that does not train MTP──► carried.trained.mtp.K.…

An import carries the multi-token prediction (MTP) blocks and the image and audio encoders, with their
published dtypes and bits. ``tensor_files.write_index`` copies them into each later checkpoint.
``mtp_weights`` turns carried MTP blocks into parameters and back, and ``huggingface.carried_export`` writes
carried tensors into an export.

This module does not import torch.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from tokenmill.run_folder.files.checkpoint_index import CARRIED_KEY, CARRIED_PREFIX, State

PUBLISHED_PREFIX = f"{CARRIED_PREFIX}published."
"""Prefix of the carried tensors of a published model, which is followed by their name in its files."""
TRAINED_PREFIX = f"{CARRIED_PREFIX}trained."
"""Prefix of the carried parameters that an earlier job trained, which is followed by the parameter's name."""
UNUSED_PREFIX = f"{CARRIED_PREFIX}unused."
"""Prefix of the encoders' tensors in a model that transformers runs. tokenmill's name follows it."""
MTP_PART = "the multi-token prediction (MTP) blocks"
"""The name of the MTP blocks in messages."""


@dataclass(frozen=True, kw_only=True)
class Carried:
    """The description of a checkpoint's carried tensors. The defaults describe a model without any."""

    num_mtp_layers: int = 0
    """The number of carried MTP blocks."""
    is_mtp_trained: bool = False
    """Whether tokenmill trained the MTP blocks. Otherwise they are the published ones."""
    encoders: tuple[str, ...] = ()
    """The names of the carried encoders in messages, such as "the vision encoder"."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The content of the published ``config.json``."""
    decoder_prefix: str = "model."
    """The start of the decoder's tensor names in the published files of a model with encoders."""
    has_new_tokens: bool = False
    """Whether tokens were added, which the copies of the embedding in published MTP blocks lack."""
    has_other_tensors: bool = False
    """Whether published tensors are carried that the model's class in transformers does not load."""

    @classmethod
    def from_state(cls, state: State) -> "Carried":
        """Read the record in a checkpoint's metadata."""
        record = state.extra.get(CARRIED_KEY, {})
        carried = cls(**{option.name: record[option.name] for option in fields(cls) if option.name in record})
        return replace(carried, encoders=tuple(carried.encoders))

    def add_to(self, state: State) -> State:
        """Return a checkpoint's metadata with this record, or without any if nothing is carried."""
        extra = {key: value for key, value in state.extra.items() if key != CARRIED_KEY}
        if self.parts:
            extra[CARRIED_KEY] = asdict(self) | {"encoders": list(self.encoders)}
            if not self.has_other_tensors:  # stored only if true, so that other checkpoints keep their bytes
                del extra[CARRIED_KEY]["has_other_tensors"]
        return replace(state, extra=extra)

    @property
    def parts(self) -> tuple[str, ...]:
        """The names of all carried parts, for messages."""
        parts = (*self.encoders, MTP_PART) if self.num_mtp_layers else self.encoders
        return (*parts, "the tensors that transformers does not load") if self.has_other_tensors else parts


def count_mtp_layers(state: State) -> int:
    """Return the number of MTP blocks in a checkpoint, whether they are parameters or carried."""
    return int(state.model.get("num_mtp_layers") or Carried.from_state(state).num_mtp_layers)


def omits_unused(sizes: Mapping[str, Any]) -> bool:
    """Return whether a model's options describe a model that transformers runs without its encoders."""
    return bool((sizes.get("transformers") or {}).get("omits_unused"))


def with_unused(sizes: Mapping[str, Any]) -> dict[str, Any]:
    """Return a model's options so that, if transformers runs the model, it is built with its encoders."""
    if not sizes.get("transformers"):
        return dict(sizes)
    kind = {key: value for key, value in sizes["transformers"].items() if key != "omits_unused"}
    return {**sizes, "transformers": kind}


def list_optional_parts(state: State) -> tuple[str, ...]:
    """Return the names of a model's parts that plain decoding of text does not need, for messages."""
    return replace(Carried.from_state(state), num_mtp_layers=count_mtp_layers(state)).parts
