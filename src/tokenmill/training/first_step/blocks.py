"""Isolate each transformer block in the first-step check, so that errors do not accumulate across layers.

The first pass runs in plain mode and records the tensors between the blocks on a *tape*. Later passes
summarise each block's result in a sketch, and then replace it by the tensor from the tape:

    block ──► output ──► sketched ──► replaced by plain mode's ──► next block
    block ◄── replaced by plain mode's ◄── sketched ◄── gradient ◄── next block

The final norm and the head count as two more blocks. All this happens outside the compiled and recomputed
parts, within the job's own pass, whose schedule and collectives stay as they are. A *whole model* is one that
a custom module or transformers computes.
"""

import functools
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from tokenmill.kernels.checking.tolerance import rounding_unit
from tokenmill.kernels.random_normal import fill_normal
from tokenmill.models.attention import BlockWrapper, ForwardContext
from tokenmill.training.first_step.sketches import HEAD_INPUT, Sketches
from tokenmill.training.parallel_model import ParallelModel

_NOISE_UNITS = 0.5  # size of the added noise in rounding units: the largest error of one rounding


@dataclass
class Tape:
    """The tensors between one rank's blocks, recorded in the first pass, which runs in plain mode."""

    values: dict[str, Tensor] = field(default_factory=dict)
    """The tensors by the names of their sketches. They are on the host, since a pass may fill the GPU."""
    choices: dict[str, list[Tensor]] = field(default_factory=lambda: defaultdict(list))
    """The indices that ``topk`` returned in each block of a custom or transformers model."""
    num_calls: Counter[int] = field(default_factory=Counter)
    """Number of calls of each block, by layer. A custom or transformers model may call a block repeatedly."""


def _untraced(method: Callable[..., Any]) -> Callable[..., Any]:
    """Hide a method from torch.compile, without importing the compiler.

    This is needed on a CPU, where a whole chunk of layers is compiled at once.
    """

    def call(*arguments: Any) -> Any:
        if torch.compiler.is_compiling():
            return torch.compiler.disable(method)(*arguments)  # type: ignore[no-untyped-call]
        return method(*arguments)

    return call


class BlockWatcher:
    """Sketches the activations and gradients between the blocks in one pass of the first-step check.

    If the tape is empty, these tensors are recorded on it. Otherwise they are replaced by the recorded ones.
    Unless ``noise_seed`` is 0, noise of the size of a rounding error is added to the inputs of the blocks.
    """

    def __init__(self, model: ParallelModel, sketches: Sketches, tape: Tape, noise_seed: int) -> None:
        self._layers = {block: int(key) for chunk in model.chunks for key, block in chunk.layers.items()}
        for depth, layer in enumerate(model.config.mtp_layers if model.chunks[-1].chunk.has_head else ()):
            self._layers[model.chunks[-1].get_submodule(f"mtp.{depth}.block")] = layer
        self._config = model.config
        self._sketches = sketches
        self._tape = tape
        self._records = not tape.values  # whether this is the first pass, which fills the tape
        self._num_calls = tape.num_calls if self._records else Counter[int]()
        self._seed = noise_seed
        self._deviation = _NOISE_UNITS * rounding_unit(model.dtype)  # standard deviation of the noise

    def run_block(
        self, inner: BlockWrapper | None, block: nn.Module, x_bph: Tensor, call: ForwardContext
    ) -> Tensor:
        """Run and watch one block. This is the wrapper for ``ParallelModel.wrapping_blocks``."""
        layer = self._layers[block]
        name = self._name_call(layer)
        follows_no_block = layer == 0 or layer in self._config.mtp_layers
        if follows_no_block:
            self._watch_gradient(f"the input of {name}", x_bph)
        if self._seed:
            if follows_no_block:  # the inputs of other blocks get their noise in `_exchange`
                x_bph = self._disturb(x_bph, name)
            # Disturb the RoPE tables too. Queries and keys with large biases hardly change with the input,
            # but are still rounded.
            full, windowed = ((self._disturb(cos, name), self._disturb(sin, name)) for cos, sin in call.rope)
            call = replace(call, rope=(full, windowed))
        if self._config.is_whole and (self._records or self._tape.choices[name]):
            # Record the block's choices of experts in the first pass, and repeat them in later passes.
            whole: Any = call
            call = replace(
                whole, run=functools.partial(_run_with_fixed_routing, whole.run, self._tape.choices[name])
            )
        output: Tensor = block(x_bph, call) if inner is None else inner(block, x_bph, call)
        self._watch(f"the output of {name}", output)
        return output

    def watch_head(self, _chunk: nn.Module, _inputs: object, hidden_bph: Tensor) -> None:
        """Watch the final norm's output, which is the head's input.

        This is a forward hook of the last chunk.
        """
        self._watch(HEAD_INPUT, hidden_bph)

    def _name_call(self, layer: int) -> str:
        """Return a name for this call of a block, which is the same for every copy of the microbatch."""
        if layer in self._config.mtp_layers:
            return f"MTP block {layer - self._config.num_layers}"
        # The last block's gradient comes from the final norm alone, so its own name gives it its own limits.
        name = "the last block" if 0 < layer == self._config.num_layers - 1 else f"block {layer}"
        call_index = self._num_calls[layer]
        self._num_calls[layer] += 1
        # The tape has counted the calls of the first pass, so the index wraps around with further copies.
        call_index %= self._tape.num_calls[layer] or 1
        return f"call {call_index + 1} of {name}" if call_index and self._config.is_whole else name

    @_untraced
    def _watch(self, name: str, values: Tensor) -> None:
        """Sketch a block's output, replace it by plain mode's, and watch its gradient."""
        # Replace it in place, unseen by autograd: a whole model keeps using the tensor its block returned.
        is_writable = all(values.stride()) and not isinstance(values, nn.Parameter)
        plain = self._exchange(name, values)
        if plain is not None and is_writable:
            values.data.copy_(plain)
        self._watch_gradient(name, values)

    @_untraced
    def _watch_gradient(self, name: str, values: Tensor) -> None:
        if not values.is_leaf:  # on a parameter the hook would outlast the check
            values.register_hook(functools.partial(self._exchange, f"the gradient of {name}"))  # type: ignore[no-untyped-call]  # torch's

    def _exchange(self, name: str, values: Tensor | None) -> Tensor | None:
        """Sketch a tensor, and return the tensor from the tape that replaces it, or None to keep it."""
        if values is None:  # autograd passes None for a gradient of zeros
            return None
        if self._records and name not in self._tape.values:
            self._tape.values[name] = values.detach().to("cpu", copy=True)
        plain = self._tape.values.get(name)
        if plain is None or plain.shape != values.shape:
            self._sketches.unmatched = name
            return None
        self._sketches.add_tokens(name, values)
        if self._records:
            return None
        plain = torch.empty_like(values).copy_(plain, non_blocking=True)
        return self._disturb(plain, name) if self._seed else plain

    def _disturb(self, values: Tensor, name: str) -> Tensor:
        """Return a tensor with relative noise added. The noise is the same on all ranks."""
        noise = torch.empty_like(values)
        key = zlib.crc32(f"{self._seed}:{name}".encode())
        fill_normal(noise, tuple(noise.shape), (0,) * noise.dim(), deviation=self._deviation, key=key)
        return values + noise.mul_(values.detach())


def _run_with_fixed_routing(run: Callable[[Tensor], Tensor], choices: list[Tensor], x: Tensor) -> Tensor:
    """Call ``run(x)``, with each ``topk`` in it recording its indices in ``choices`` or reusing them."""
    with _PinnedChoices(choices):
        return run(x)


class _PinnedChoices(TorchFunctionMode):
    """Fixes the expert routing of an external model, so that all passes choose the same experts.

    Each ``topk`` call in a block returns the indices that it returned in the first pass, if their shape fits.
    """

    def __init__(self, choices: list[Tensor]) -> None:
        super().__init__()
        self._choices = choices
        self._num_calls = 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is not torch.topk and func is not Tensor.topk:
            return func(*args, **kwargs)
        with torch.no_grad():
            computed = func(*args, **kwargs).indices
        if self._num_calls == len(self._choices):  # this call has not been recorded yet
            self._choices.append(computed)
        recorded = self._choices[self._num_calls]
        self._num_calls += 1
        indices = recorded if recorded.shape == computed.shape else computed
        arguments = dict(zip(("input", "k", "dim"), args, strict=False)) | kwargs
        values = arguments["input"].gather(arguments.get("dim", -1), indices)
        return torch.return_types.topk((values, indices))
