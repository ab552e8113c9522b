"""The probe of the first-step check: fixed random tokens that exercise every kind of forward pass.

``first_step`` runs the probe with and without fast paths. Each column is one pass of continuous batching, and
a few scoring passes follow:

    sequence   prefill     mixed    decode   decode   tree   alone   alone
    0          a a a … a   a … a    a        a               a       a
    1          b … b       b        b        b        b b b
    2          c … c       c        c        c
    3          d d d       d        d

The two decode steps share a CUDA graph, as do the last two, so each graph is replayed with other inputs than
it was captured with. No token is sampled, so all runs see the same tokens. The probe has its own KV cache.

Shapes: R scored tokens, V vocab_size, E experts.
"""

import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn

from tokenmill.inference.engine_protocol import EngineLike
from tokenmill.inference.generation.paged_model import PagedModel, SequenceInput
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.requests import Ids, ScoreRequest
from tokenmill.models.attention import ForwardContext
from tokenmill.models.experts import Router

_MAX_LENGTH = 300
"""Length of the longest sequence, if the engine allows it.

It is enough to split paged attention into two parts, and a recurrent layer's scan into several chunks.
"""
MIN_LENGTH = 24
"""The shortest probe. A model with fewer positions is not checked."""
_LATER_TOKENS = 14
"""The number of tokens of the longest sequence that come after its first prefill chunk."""
_NUM_SEQUENCES = 4
_MAX_SCORED = 3
"""Maximum number of trailing tokens of a sequence that get logits in one pass."""
_NUM_ROUTES = 61  # a prime, so that the choices do not repeat with a kernel's tiles
_ROUTE_BIAS = 2.0**60
"""A router bias so large that adding a router's score to it changes nothing, even in float64."""


class ScoringEngine(EngineLike, Protocol):
    """An engine that also scores continuations."""

    def scoring_logits(self, requests: Sequence[ScoreRequest]) -> Tensor:
        """Return the logits of one batch, as ``Engine.scoring_logits`` does."""


def probe_length(engine: EngineLike) -> int:
    """Return the length of the probe's longest sequence.

    It follows the engine's token limits, which bound the probe's memory.
    """
    length = max(min(_MAX_LENGTH, engine.seq_len, engine.batch_tokens, engine.cache_tokens), MIN_LENGTH)
    return min(length, engine.model.config.learned_positions or length)


@torch.inference_mode()
def run_probe(engine: ScoringEngine) -> dict[str, Tensor]:
    """Run the probe, and return the logits [R, V] of each pass on the CPU, by the pass's name.

    This is a collective over the model's ranks.
    """
    size = _NUM_SEQUENCES, probe_length(engine)
    texts = [tuple(row) for row in np.random.default_rng(0).integers(engine.vocab_size, size=size).tolist()]
    with _fixed_routing(engine):
        logits = dict(_decode(engine, texts))
        for name, requests in _score_requests(engine, texts).items():
            logits[name] = engine.scoring_logits(requests).cpu()
    return logits


def _decode(engine: EngineLike, texts: Sequence[Ids]) -> Iterator[tuple[str, Tensor]]:
    """Run the passes of continuous batching, and yield the name and the logits of each."""
    length = len(texts[0])
    passes: dict[str, Mapping[int, int]] = {  # for each pass, the number of new tokens of each sequence
        "prefill": {0: length - _LATER_TOKENS, 1: PAGE_SIZE - 2, 2: 10, 3: 3},
        "prefill beside decoding": {0: 10, 1: 1, 2: 1, 3: 1},
        "a decode step": {0: 1, 1: 1, 2: 1, 3: 1},
        "a second decode step": {2: 1, 1: 1, 0: 1},
        "a draft tree": {1: 3},
        "a decode step of one sequence": {0: 1},
        "a second decode step of one sequence": {0: 1},
    }
    if engine.model.config.recurrent is not None:  # a recurrent state cannot branch
        del passes["a draft tree"]
    text_lens = [sum(counts.get(index, 0) for counts in passes.values()) for index in range(len(texts))]
    page_ends = np.cumsum([-(-text_len // PAGE_SIZE) for text_len in text_lens])
    num_pages = int(page_ends[-1])
    # Shuffle the pages, so that a sequence's pages are not consecutive.
    pages = np.split(np.random.default_rng(0).permutation(num_pages), page_ends[:-1])
    cached = [0] * len(texts)  # the number of tokens of each sequence that are in the KV cache
    with contextlib.closing(PagedModel(engine, num_pages)) as model:
        for name, counts in passes.items():
            inputs = []
            for number, count in counts.items():
                start = cached[number]
                cached[number] += count
                inputs.append(
                    SequenceInput(
                        pages=pages[number].tolist(),
                        start=start,
                        ids=texts[number][start : start + count],
                        num_scored=min(count, _MAX_SCORED),
                        parents=(0, 0) if name == "a draft tree" else (),
                        text_len=text_lens[number],
                    )
                )
            yield name, model.forward(inputs).logits.to("cpu", copy=True)


def _score_requests(engine: EngineLike, texts: Sequence[Ids]) -> dict[str, list[ScoreRequest]]:
    """Return the batches of scoring requests of the probe, by the name of their pass."""
    config = engine.model.config
    length = len(texts[0]) // 4
    continuations = (texts[2][:3], texts[3][:2]) if config.recurrent is None else (texts[2][:3],)
    contexts = texts[0][:length], texts[1][:3]
    batches = {
        "scoring": [ScoreRequest(context=context, continuations=continuations) for context in contexts]
    }
    if config.recurrent is None and not config.sliding_window:  # other models cache no prefix
        shared = ScoreRequest(context=texts[1][:16], continuations=continuations, num_shared=12)
        batches["scoring after a shared prefix"] = [shared]
    return batches


@contextlib.contextmanager
def _fixed_routing(engine: EngineLike) -> Iterator[None]:
    """Make each token's experts depend only on its index in the pass, by overriding the routers' bias.

    Otherwise rounding would change some choices, and with them those tokens' logits. Unlike a replay of
    recorded choices, this also works within a CUDA graph.
    """

    def set_bias(biases_re: Tensor, router: Router, inputs: tuple[Tensor, ...]) -> None:
        shape = inputs[0].shape[:2]
        routes = torch.arange(shape[0] * shape[1], device=biases_re.device) % _NUM_ROUTES
        router.bias = biases_re.index_select(0, routes).view(*shape, -1)

    random = torch.Generator().manual_seed(0)
    with contextlib.ExitStack() as stack:
        routers = [module for module in engine.model.modules() if isinstance(module, Router)]
        for router in routers:
            biases_re = _ROUTE_BIAS * (1 + torch.rand(_NUM_ROUTES, len(router.bias), generator=random))
            stack.callback(setattr, router, "bias", router.bias)
            hook = functools.partial(set_bias, biases_re.to(router.bias))
            stack.enter_context(router.register_forward_pre_hook(hook))
        yield


@contextlib.contextmanager
def adding_noise(engine: EngineLike, unit: float, seed: int = 0) -> Iterator[None]:
    """Perturb the input of every block by a relative noise of up to ``unit``, to imitate rounding."""
    random = torch.Generator().manual_seed(seed)

    def add_noise(values: Tensor) -> Tensor:
        return values + values * torch.empty(values.shape).uniform_(-unit, unit, generator=random).to(values)

    def disturb(_: nn.Module, inputs: tuple[Tensor, ForwardContext]) -> tuple[Tensor, ForwardContext]:
        states, call = inputs
        # Perturb the RoPE tables too. Queries and keys with large biases hardly change with the states, but
        # they are still subject to rounding.
        full, windowed = ((add_noise(cos), add_noise(sin)) for cos, sin in call.rope)
        return add_noise(states), replace(call, rope=(full, windowed))

    with contextlib.ExitStack() as stack:
        for block in engine.model.layers.values():
            stack.enter_context(block.register_forward_pre_hook(disturb))
        yield
