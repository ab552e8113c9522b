"""The CPU fast path, which runs a whole forward pass as one program of compiled kernels.

``PagedModel`` uses this decoder for the models that ``cpu_coverage`` accepts. ``cpu_steps`` translates their
blocks into the steps of a ``kernels.cpu.pass_program``. Without experts, a token's logits are bitwise
independent of the rest of the batch and of how the prefill is chunked. Activations are float32 between the
steps, even with bfloat16 weights.

Shapes: T new tokens of any sequences, H hidden_size, V vocab_size.
"""

import functools
import importlib
import logging
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from tokenmill.errors import MissingExtraError
from tokenmill.inference.generation.cpu_coverage import find_obstacle
from tokenmill.inference.generation.paged_cache import PagedSpan, PageMemory
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.models.transformer import Transformer

MAX_TOKENS = 64
"""Maximum tokens in one pass, so that its activations stay in the CPU's cache.

More tokens are split over several passes.
"""
_STEPS = "tokenmill.inference.generation.cpu_steps"
_log = logging.getLogger("tokenmill.inference")


def cpu_decoder(model: Transformer, memory: PageMemory, num_positions: int) -> "CpuDecoder | None":
    """Return a CPU decoder for the model, or None if the fast path does not apply.

    If the model is on a CPU and is not supported, a warning gives the reason, once per process.
    """
    if not next(model.parameters()).is_cpu:
        return None
    obstacle = find_obstacle(model)
    if not obstacle:
        try:
            importlib.import_module(_STEPS)
        except MissingExtraError:
            obstacle = "needs Numba, which the extra `text` installs"
        else:
            return CpuDecoder(model, memory, num_positions)
    if model.layout.tp.rank == model.layout.pp.rank == 0:
        _warn_once(obstacle)
    return None


@functools.cache
def _warn_once(obstacle: str) -> None:
    _log.warning("warning: decoding with torch's modules, which is slower: the CPU decoder %s", obstacle)


class CpuDecoder:
    """Runs forward passes over new tokens with compiled CPU kernels. Created by ``cpu_decoder``."""

    def __init__(self, model: Transformer, memory: PageMemory, num_positions: int) -> None:
        self._config = model.config
        self._memory = memory
        self._steps = importlib.import_module(_STEPS).ModelSteps(model, memory, MAX_TOKENS)
        self._normed = self._steps.normed.numpy()
        self._logits = self._steps.logits.numpy()

    def suits(self, num_tokens: int) -> bool:
        """Return whether this decoder should run a forward pass of ``num_tokens``.

        A model with experts runs a long pass faster unsplit, because every piece of the pass would read all
        experts again.
        """
        return num_tokens <= MAX_TOKENS or self._config.experts is None

    def read(
        self,
        ids: Sequence[int],
        places: Sequence[int],
        pages: Sequence[Sequence[int]],
        text_lens: Sequence[int],
    ) -> Tensor:
        """Run new tokens through the model, and return the hidden states [T, H] after the final norm.

        Args:
            ids: new tokens, in order within each sequence.
            places: each token's position in its sequence.
            pages: for each token, the KV cache pages of its sequence.
            text_lens: for each token, the length of its sequence.
        """
        spans = [
            PagedSpan(pages=sequence_pages, start=position, end=position + 1)
            for position, sequence_pages in zip(places, pages, strict=True)
        ]
        return torch.from_numpy(self.states(ids, spans, text_lens))

    def states(
        self,
        ids: Sequence[int],
        parts: Sequence[PagedSpan],
        text_lens: Sequence[int],
        wanted: Sequence[int] | None = None,
    ) -> npt.NDArray[np.float32]:
        """Return the hidden states [T, H] after the final norm, for each sequence's span of new tokens.

        With ``wanted``, only the states at these indices are returned. A pass that contains none of them
        skips most of the last block.
        """
        visible_slots = [slots for part in parts for slots in part.seen]
        if any(max(part.pages) * PAGE_SIZE >= self._memory.num_slots for part in parts):
            raise IndexError("a page is outside the KV cache")  # the kernels do not check bounds
        positions = [position for part in parts for position in part.places]
        lengths = [length for part, length in zip(parts, text_lens, strict=True) for _ in range(part.length)]
        recurrent = self._find_recurrent_states(parts) if self._steps.blocks.state_size else []
        states_th = np.empty((len(ids), self._config.hidden_size), np.float32)
        wanted = range(len(ids)) if wanted is None else wanted
        wanted_passes = {index // MAX_TOKENS for index in wanted}
        for start in range(0, len(ids), MAX_TOKENS):
            rows = slice(start, start + MAX_TOKENS)
            count = min(MAX_TOKENS, len(ids) - start)
            self._steps.embed(list(ids[rows]), positions[rows])
            rope_table = self._steps.turns.look_up(positions[rows], lengths[rows])
            cache_only = start // MAX_TOKENS not in wanted_passes
            self._steps.blocks.run(
                count, visible_slots[rows], rope_table, cache_only=cache_only, states=recurrent[rows]
            )
            states_th[rows] = self._normed[:count]
        return states_th[list(wanted)]

    def _find_recurrent_states(self, parts: Sequence[PagedSpan]) -> list[Tensor]:
        """Return, for each token, the recurrent state of its sequence.

        One tensor holds the states of all layers. It is stored as the state of layer 0.
        """
        token_states = []
        for part, (length, state) in zip(parts, self._memory.states_of(parts, 0), strict=True):
            # A span at position 0 starts a new sequence, whose state is zero.
            if not part.start:
                state["all"] = torch.zeros(self._steps.blocks.state_size, dtype=torch.float32)
            token_states += [state["all"]] * length
        return token_states

    def logits(self, states_rh: Tensor) -> Tensor:
        """Return the logits [R, V] for R hidden states."""
        states = states_rh.float().numpy()
        logits_rv = np.empty((len(states), self._logits.shape[1]), np.float32)
        for start in range(0, len(logits_rv), MAX_TOKENS):
            rows = states[start : start + MAX_TOKENS]
            self._normed[: len(rows)] = rows
            self._steps.head.run(len(rows))
            logits_rv[start : start + MAX_TOKENS] = self._logits[: len(rows)]
        return torch.from_numpy(logits_rv)
