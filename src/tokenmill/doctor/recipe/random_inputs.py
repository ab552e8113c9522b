"""Random weights and tokens that replace a job's inputs in ``tokenmill doctor --recipe``.

With them, ``doctor.recipe.rank`` can check a job before anything is downloaded or prepared.
"""

from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from tokenmill.alignment.examples import Answer, Example
from tokenmill.config.values import plain
from tokenmill.models.checkpoint.tensor_files import Checkpoint, Shape
from tokenmill.models.parameters import draw_box
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import State

_NUM_WINDOWS = 1 << 20
_DOCUMENTS_PER_WINDOW = 3


class UntrainedCheckpoint(Checkpoint):
    """A checkpoint without files, which samples a model's initial weights on a device as they are read."""

    def __init__(self, sizes: TransformerConfig, device: torch.device) -> None:
        with torch.device("meta"):
            self._model = Transformer(sizes)
        self._device = device
        self.url = "random weights"
        self.names = sorted(f"model.{name}" for name, _ in self._model.named_parameters())
        self.state = State(step=0, consumed_tokens=0, model=plain(sizes), extra={})

    def read(self, name: str, *, offset: Shape | None = None, shape: Shape | None = None) -> Tensor:
        """Return the slice of a parameter at ``offset`` with ``shape``, as ``Checkpoint.read`` does."""
        name = name.removeprefix("model.")
        values = torch.empty(shape or self._model.get_parameter(name).shape, device=self._device)
        draw_box(self._model, name, values, offset or (0,) * values.dim(), seed=0)
        return values

    def close(self) -> None:
        """Do nothing, since no file is open."""


@dataclass(frozen=True)
class RandomStream:
    """A training data stream of random tokens, in which each window (sequence) holds a few documents."""

    seq_len: int
    vocab_size: int

    def __len__(self) -> int:
        return _NUM_WINDOWS

    @property
    def num_tokens(self) -> int:
        """The number of tokens in all windows."""
        return len(self) * self.seq_len

    def window(self, index: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Return the input ids and the labels of the window ``index``."""
        ids = np.random.default_rng(index).integers(self.vocab_size, size=self.seq_len + 1)
        return ids[:-1], ids[1:]

    def starts(self, index: int) -> NDArray[np.int64]:
        """Return the positions in the window ``index`` at which a document starts."""
        return np.unique(np.random.default_rng(index).integers(self.seq_len, size=_DOCUMENTS_PER_WINDOW))


def random_examples(count: int, max_tokens: int, num_answers: int, vocab_size: int) -> list[Example]:
    """Return ``count`` examples of random tokens, with prompts of different lengths.

    The first example is the longest. Its prompt and any one answer add up to about ``max_tokens``.
    """
    random = np.random.default_rng(0)
    half = max(max_tokens // 2, 1)
    examples = []
    for number in range(count):
        prompt, *answers = random.integers(vocab_size, size=(1 + num_answers, half)).tolist()
        examples.append(Example(prompt[number % half :], [Answer(ids) for ids in answers]))
    return examples
