"""Check one block's module of a custom layer for mistakes, by running it on random inputs.

``layers.trial`` calls this module before a job is queued. Most checks run the module twice, in ways that must
give the same output. For example, changing later tokens must not change the outputs at earlier positions.

A mistake may hide behind small initial values, as with LayerScale, or show in only one of torch's modes. So a
module is checked in training and in evaluation mode, with its initial weights and with random weights.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from tokenmill.config.custom import blaming, source_of
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.layers.measure import build_as_trained
from tokenmill.models.layers.protocol import Layer, Mixer
from tokenmill.models.layers.trial_checks import refusing_random_numbers
from tokenmill.models.transformer_config import TransformerConfig

SHORT_LENGTH = 12
"""The sequence length of most checks."""
WHOLE_MODEL_FIX = "write a whole custom model, as docs/reference/custom-models.md shows"
_SPLIT = 7
"""The position at which the checks split a short sequence in two."""
_SAME_SHAPE_TOLERANCE = 1e-6
"""The relative rounding error allowed between two passes of equal shapes, which mostly agree exactly."""
_OTHER_SHAPE_TOLERANCE = 2e-5
"""The relative rounding error allowed between passes of different shapes.

A layer may use another algorithm for another shape.
"""
_MARGIN = 4
"""Factor by which a difference must exceed the effect of rounding."""
_NUM_INPUTS = 4
"""Number of random inputs on which a difference is measured.

The difference must show on the first input and on all but one of the others, because rounding occasionally
flips a discrete decision, such as the choice of an expert.
"""
_VECTOR_RANGE = (0.25, 0.75)
"""The range of random vector parameters. Such values open a gate, and suit a decay, scale or variance."""

_Passes = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
"""A function of two random inputs [2, positions, hidden_size] whose two outputs should be equal."""


class BrokenRuleError(ConfigError):
    """A custom layer runs, but its results break a rule of the layer protocol, such as causality."""


class _NotFiniteError(ConfigError):
    """A layer's outputs are not finite, which may be due to the trial's weights or hidden size."""


class BlockTrial:
    """One block's module of a custom layer, with checks that raise a TokenmillError for a mistake.

    Args:
        kind: the custom layer.
        config: the model's config.
        layer: the block's index.
        seq_len: the longest sequence to try.
    """

    def __init__(self, kind: Layer, config: TransformerConfig, layer: int, seq_len: int) -> None:
        self._kind = kind
        self._layer = layer
        self._seq_len = seq_len
        self._width = config.hidden_size
        self._weights = "its initial weights"
        self._generator = torch.Generator().manual_seed(layer)
        with _empty_as_nan():
            self._module = build_as_trained(kind, config.of_layer(layer), torch.float32, layer)
        self._check_initial_values()

    def run_as_built(self) -> None:
        """Check the module with its initial weights, in training mode."""
        self._check_all(with_long_sequences=True)
        self._find_idle_parameters()

    def run(self) -> set[str]:
        """Check the module in training and evaluation mode, with initial and with random weights.

        Returns the names of the parameters that get no gradient.
        """
        self._check_both_modes(with_long_sequences=False)
        idle_parameters = self._find_idle_parameters()
        # The long sequences are checked only with the first random weights that the layer can run.
        with_long_sequences = True
        for sign in (1, -1):  # a gate may open for positive or for negative weights
            self._draw_weights(sign)
            try:
                self._check_both_modes(with_long_sequences=with_long_sequences)
            except BrokenRuleError:
                raise
            except TokenmillError:  # these weights are outside the layer's domain, as for a logarithm
                continue
            with_long_sequences = False
        return idle_parameters

    @torch.no_grad()
    def _draw_weights(self, sign: int) -> None:
        """Replace all parameters by random values of a size that they may have after training.

        Vectors get the sign ``sign``. With a positive sign, a matrix that was all positive stays so.
        """
        self._weights = "random weights"
        for value in self._module.parameters():
            is_vector = value.numel() == max(value.shape)
            if is_vector:
                value.uniform_(*_VECTOR_RANGE, generator=self._generator).mul_(sign)
                continue
            is_positive = sign > 0 and bool((value > 0).all())
            value.normal_(std=1 / math.sqrt(max(1, math.prod(value.shape[1:]))), generator=self._generator)
            if is_positive:
                value.abs_()

    @contextlib.contextmanager
    def in_mode(self, *, is_training: bool) -> Iterator[None]:
        """Put the module in training or evaluation mode, with gradients only in training mode.

        The module is back in training mode afterwards.
        """
        if not is_training:
            self._module.eval()
        try:
            with torch.set_grad_enabled(is_training):
                yield
        finally:
            if not is_training:
                self._module.train()

    def call(self, inputs: Tensor, **options: object) -> Tensor:
        """Return the module's output for a copy of the inputs."""
        outputs: Tensor = self._module(inputs.clone(), **options)
        return outputs.detach().clone()

    def draw_inputs(self, seed: int, length: int = SHORT_LENGTH) -> Tensor:
        """Return two random batches as one tensor of shape [2, 2, length, hidden_size].

        The tensor is cached, so callers must not change it.
        """
        return _draw_inputs(seed, length, self._width)

    def refuse(
        self, what: str, *, got: str = "", fix: str = "", kind: type[ConfigError] = BrokenRuleError
    ) -> ConfigError:
        """Build the error for a mistake, naming the block, mode and weights with which it showed."""
        mode = "training" if self._module.training else "evaluation"
        where = f"{self._where()}, block {self._layer}, in {mode} mode with {self._weights}"
        return kind(f"{self._kind.title} {what}", where=where, got=got, fix=fix)

    def _where(self) -> str:
        """Return the source location of the module's ``forward``, or of ``build`` for a module of torch."""
        cls = type(self._module)
        return source_of(self._kind.build if cls.__module__.startswith("torch.") else cls.forward)

    @torch.no_grad()
    def _check_initial_values(self) -> None:
        """Refuse uninitialised parameters, and fill all-zero parameters with random values.

        Zeros would hide other mistakes.
        """
        for name, value in self._module.named_parameters():
            if value.isnan().any():
                fix = "initialize the parameter in __init__, for example with torch.nn.init"
                raise self.refuse("has an uninitialized parameter", got=name, fix=fix)
            if not value.any():
                value.normal_(std=0.02, generator=self._generator)

    def _find_idle_parameters(self) -> set[str]:
        """Run a backward pass, and return the names of the parameters that get no gradient."""
        with blaming(self._kind, f"the backward pass of {self._where()}, block {self._layer}"):
            self._module(self.draw_inputs(0)[0].clone().requires_grad_()).sum().backward()
        idle = {name for name, value in self._module.named_parameters() if value.grad is None}
        self._module.zero_grad()
        return idle

    def _check_both_modes(self, *, with_long_sequences: bool) -> None:
        for is_training in (True, False):
            with self.in_mode(is_training=is_training):
                self._check_all(with_long_sequences=with_long_sequences)

    def _check_all(self, *, with_long_sequences: bool) -> None:
        """Run the checks of the outputs that apply to this kind of layer, in the current mode."""
        self.check_repeats()
        fix = "compute each row of the batch independently of the other rows"
        self._compare(self._change_other_row, "mixes the sequences of a batch", fix)
        self._check_causality(with_long_sequences=with_long_sequences)
        if not isinstance(self._kind, Mixer):
            what = "reads other tokens, which only a mixer may do"
            self._compare(self._change_start, what, "make it a Mixer")
            self._compare(self._cut_start, what, "make it a Mixer", _OTHER_SHAPE_TOLERANCE)
            return
        if self._kind.keeps_state:
            what = "gives different results when it decodes a sequence in pieces than for the whole sequence"
            fix = "store everything that later tokens need in state, or remove keeps_state"
            self._compare(self._run_in_pieces, what, fix, _OTHER_SHAPE_TOLERANCE)
        if self._kind.masks_documents:
            what = "leaks information from one packed document into the next"
            fix = "restart the computation wherever positions is 0, or remove masks_documents"
            self._compare(self._change_first_document, what, fix)
            self._compare(self._run_documents_apart, what, fix, _OTHER_SHAPE_TOLERANCE)

    def check_repeats(self) -> None:
        """Check that a call leaves its input and the buffers unchanged, and can be repeated exactly."""
        buffers_before = {name: value.clone() for name, value in self._module.named_buffers()}
        inputs, other_inputs = self.draw_inputs(0)
        input_copy = inputs.clone()
        with refusing_random_numbers(self.refuse):
            first_outputs = self._module(input_copy).detach().clone()
            if not torch.equal(input_copy, inputs):
                raise self.refuse("changes its input in place", fix="write x = x + y, not x += y")
            self._check_finite(first_outputs)
        self.call(other_inputs)
        second_outputs = self.call(inputs)
        buffers_after = dict(self._module.named_buffers())
        changed = [
            name for name, value in buffers_before.items() if not torch.equal(value, buffers_after[name])
        ]
        if changed or not torch.equal(first_outputs, second_outputs):
            evidence = (
                f"a call changes {', '.join(changed)}" if changed else "a different result on a second call"
            )
            raise self.refuse(
                "keeps state that it does not declare",
                got=evidence,
                fix="store nothing in the module or in a global variable; "
                "a mixer with keeps_state = True gets a dict for decoding",
            )

    def _check_finite(self, outputs: Tensor) -> None:
        if not outputs.isfinite().all():
            raise self.refuse("returns NaN or infinity for random inputs", kind=_NotFiniteError)

    def _check_causality(self, *, with_long_sequences: bool) -> None:
        cases = [(SHORT_LENGTH, _SPLIT)]
        if with_long_sequences and isinstance(self._kind, Mixer) and self._seq_len > SHORT_LENGTH:
            # A mixer may read far ahead, or read ahead only after its first chunk.
            cases += [(self._seq_len, _SPLIT), (self._seq_len, self._seq_len - _SPLIT)]
        fix = "let a position read only itself and earlier ones; pad a convolution on the left"
        for length, split in cases:
            passes = functools.partial(self._change_end, split)
            self._compare(passes, "reads later tokens", fix, length=length)

    def _compare(
        self,
        passes: _Passes,
        what: str,
        fix: str,
        rounding: float = _SAME_SHAPE_TOLERANCE,
        length: int = SHORT_LENGTH,
    ) -> None:
        """Refuse the layer if two outputs differ by more than rounding, on most random inputs."""
        difference = self._measure_difference(passes, self.draw_inputs(0, length), rounding)
        if not difference:
            return
        # Confirm the difference on further inputs. One of them may show none.
        more_inputs = (self.draw_inputs(seed, length) for seed in range(1, _NUM_INPUTS))
        num_agreeing = sum(not self._measure_difference(passes, inputs, rounding) for inputs in more_inputs)
        if num_agreeing <= 1:
            raise self.refuse(what, got=f"outputs that differ by {difference:.3g}", fix=fix)

    def _measure_difference(self, passes: _Passes, inputs: Tensor, rounding: float) -> float:
        """Return the largest difference between two outputs, or 0 if rounding explains it.

        To measure how much the layer amplifies rounding errors, the passes run again with a relative error of
        size ``rounding`` in their inputs.
        """
        outputs = torch.stack(passes(*inputs))
        self._check_finite(outputs)
        difference = float((outputs[0] - outputs[1]).abs().max())
        if difference <= _MARGIN * rounding * float(outputs.abs().max()):
            return 0.0
        errors = rounding * torch.randn(inputs.shape, generator=self._generator)
        perturbed_inputs = inputs * (1 + errors)
        noise = float((torch.stack(passes(*perturbed_inputs)) - outputs).abs().max())
        return difference if difference > _MARGIN * noise else 0.0

    def _change_other_row(self, inputs: Tensor, others: Tensor) -> tuple[Tensor, Tensor]:
        """Return a batch's two output rows, computed once with unrelated rows and once together."""
        first = self.call(torch.stack([inputs[0], others[1]]))[0]
        last = self.call(torch.stack([others[0], inputs[1]]))[1]
        return torch.stack([first, last]), self.call(inputs)

    def _change_end(self, split: int, inputs: Tensor, others: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs before position ``split`` for two sequences that differ from there on."""
        changed = torch.cat([inputs[0, :split], others[0, split:]])
        first, second = self.call(torch.stack([inputs[0], changed]))[:, :split]
        return first, second

    def _change_start(self, inputs: Tensor, others: Tensor, **options: object) -> tuple[Tensor, Tensor]:
        """Return the outputs from ``_SPLIT`` on, with and without a change of the earlier inputs."""
        changed = torch.cat([others[:, :_SPLIT], inputs[:, _SPLIT:]], dim=1)
        return self.call(changed, **options)[:, _SPLIT:], self.call(inputs, **options)[:, _SPLIT:]

    def _cut_start(self, inputs: Tensor, _others: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs from ``_SPLIT`` on, computed without and with the earlier inputs."""
        return self.call(inputs[:, _SPLIT:]), self.call(inputs)[:, _SPLIT:]

    def _change_first_document(self, inputs: Tensor, others: Tensor) -> tuple[Tensor, Tensor]:
        return self._change_start(inputs, others, positions=_two_documents())

    def _run_documents_apart(self, inputs: Tensor, _others: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs of two documents, computed packed together and separately."""
        apart = [self.call(part) for part in torch.tensor_split(inputs, [_SPLIT], dim=1)]
        return self.call(inputs, positions=_two_documents()), torch.cat(apart, dim=1)

    @torch.no_grad()
    def _run_in_pieces(self, inputs: Tensor, _others: Tensor) -> tuple[Tensor, Tensor]:
        """Return the outputs computed in three pieces that share a state, and computed all at once."""
        state: dict[str, Tensor] = {}
        outputs = []
        for piece in torch.split(inputs, [_SPLIT, 1, SHORT_LENGTH - _SPLIT - 1], dim=1):
            state_before = [(name, value, value.clone()) for name, value in state.items()]
            outputs.append(self.call(piece, state=state))
            self._check_finite(outputs[-1])
            entries: dict[str, object] = dict(state)
            for name, entry in entries.items():
                if not isinstance(entry, Tensor) or entry.shape[:1] != piece.shape[:1]:
                    raise self.refuse("has a state that is not a tensor [batch, …]", got=name)
            changed = [name for name, value, copy in state_before if not _are_identical(value, copy)]
            for name in changed:
                fix = f"assign a new tensor to state[{name!r}], since a prompt's samples share the old tensor"
                raise self.refuse("changes its state in place", got=name, fix=fix)
        return torch.cat(outputs, dim=1), self.call(inputs)


def check_blocks_apart(trials: Sequence[BlockTrial]) -> None:
    """Refuse a layer whose result in one block depends on the inputs that earlier blocks received.

    A later pipeline stage would not have those inputs, and recomputation and batched decoding would read the
    wrong ones.
    """
    for is_training in (True, False):
        with contextlib.ExitStack() as stack:
            for trial in trials:
                stack.enter_context(trial.in_mode(is_training=is_training))
            _compare_after_other_inputs(trials)


def _compare_after_other_inputs(trials: Sequence[BlockTrial]) -> None:
    """Check that each block repeats its output after the earlier blocks have run on other inputs."""
    inputs, other_inputs = trials[0].draw_inputs(0)
    expected_outputs = [trial.call(inputs) for trial in trials]
    for trial, outputs in zip(trials, expected_outputs, strict=True):
        if not _are_identical(trial.call(inputs), outputs):
            trial.check_repeats()  # report it as undeclared state if the module itself is the cause
            raise trial.refuse(
                "passes tensors between blocks, for example through a global variable",
                got="a different result for the same input, after earlier blocks ran on other inputs",
                fix=f"let a block read only its own input; to connect blocks, {WHOLE_MODEL_FIX}",
            )
        trial.call(other_inputs)


def _are_identical(first: Tensor, second: Tensor) -> bool:
    return first.shape == second.shape and torch.allclose(first, second, rtol=0, atol=0, equal_nan=True)


def _two_documents() -> Tensor:
    """Return the ``positions`` of two rows, each with a second document that starts at ``_SPLIT``."""
    return torch.cat([torch.arange(_SPLIT), torch.arange(SHORT_LENGTH - _SPLIT)]).expand(2, -1)


@functools.lru_cache(maxsize=2)  # all blocks use the same short and long inputs
def _draw_inputs(seed: int, length: int, width: int) -> Tensor:
    return torch.randn(2, 2, length, width, generator=torch.Generator().manual_seed(seed))


@contextlib.contextmanager
def _empty_as_nan() -> Iterator[None]:
    """Make ``torch.empty`` return NaN, by turning on deterministic mode, to expose unset parameters."""
    was_on = torch.are_deterministic_algorithms_enabled()
    only_warned = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(mode=True, warn_only=True)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_on, warn_only=only_warned)
