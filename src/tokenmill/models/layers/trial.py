"""A trial of a model's custom layers on the CPU, which finds their mistakes before a job is queued.

Each layer is built as a training builds it, and runs on a few tokens. What its class states is tested, and so
is what all layers must keep to for ranks, recomputation and resumed runs to give the same results.
"""

import contextlib
import re
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from tokenmill.custom import blaming, source_of
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.models.layers.measure import build_as_trained, build_on_meta, random_inputs
from tokenmill.models.layers.protocol import Layer, Mixer, Norm
from tokenmill.models.parameter_shapes import OUTSIDE_WIDTH
from tokenmill.models.transformer_config import TransformerConfig

__all__ = ["try_layers"]

MAX_TRIED_PARAMETERS = 1 << 27
"""Largest layer that runs with values: with gradients and a copy it takes 1.5 GiB on the login host."""
MAX_TRIED_LENGTH = 512
"""Longest sequence in which a mixer is checked for reading later tokens; it takes seconds at most."""
_MAX_NARROW_SIZE = 8
"""Largest dim that is assumed not to grow with the width of a model, as a convolution's kernel does not."""
_LENGTH = 12
_SPLIT = 7
_ANY_LENGTH = (
    f"check that the layer takes sequences of any length, as generation needs; the trial has {_LENGTH} tokens"
)
_TOLERANCE = 1e-3
"""Share of the largest output by which results may differ; float32 rounds a thousand times finer."""


def try_layers(config: TransformerConfig, seq_len: int = _LENGTH) -> tuple[str, ...]:
    """Try each custom layer of a model, and return warnings; ``seq_len`` is that of the training.

    Raises:
        ConfigError: a layer fails, or does not keep to the protocol; names its file and line.
    """
    warnings: list[str] = []
    for kind in config.custom_layers:
        _check_structure(kind, config)
        warnings += _mup_warnings(kind, config)
        if (size := kind.count_parameters(config, 0)) > MAX_TRIED_PARAMETERS:
            warnings.append(
                f"only the shapes of {kind.title} were checked, since it has {size:,} parameters; "
                "plan a narrower model once to check its results"
            )
            continue
        try:
            with torch.random.fork_rng(devices=[]):
                warnings += _Trial(kind, config, seq_len).run()
        except TokenmillError as error:  # here the exception of a forward pass is a mistake, not a mishap
            fix = error.fix or ("" if isinstance(error, ConfigError) else _ANY_LENGTH)
            raise ConfigError(
                error.what, where=error.where, expected=error.expected, got=error.got, fix=fix
            ) from error
    return tuple(warnings)


def _check_structure(kind: Layer, config: TransformerConfig) -> None:
    module = build_on_meta(kind, config)
    where = source_of(type(module)) if type(module).__module__[:6] != "torch." else source_of(kind.build)
    for part in module.modules():
        for name in [name for name, value in vars(part).items() if isinstance(value, Tensor)]:
            raise ConfigError(
                f"{kind.title} has a tensor that is neither a parameter nor a buffer",
                where=where,
                got=name,
                fix=f"self.register_buffer({name!r}, …), which moves it to the device with the model",
            )
    shapes = _shapes(module)
    if shared := dict(module.named_parameters(remove_duplicate=False)).keys() - shapes.keys():
        raise ConfigError(
            f"{kind.title} has a parameter under two names",
            where=where,
            got=min(shared),
            fix="keep it in one module, and call that twice",
        )
    for layer in range(1, config.num_layers + isinstance(kind, Norm)):  # a norm follows the last block too
        if (other := _shapes(build_on_meta(kind, config, layer))) != shapes:
            raise ConfigError(
                f"the parameters of {kind.title} differ from block to block",
                where=source_of(kind.build),
                expected=f"{shapes}, as in block 0",
                got=f"{other} in block {layer}",
            )


def _mup_warnings(kind: Layer, config: TransformerConfig) -> list[str]:
    """Name the parameters that muP takes for hidden matrices although they are none, such as convolutions."""
    if config.width_factor == 1:
        return []
    names = [
        name
        for name, shape in _shapes(build_on_meta(kind, config)).items()
        if len(shape) > 1
        and sum(size > _MAX_NARROW_SIZE for size in shape) < 2
        and not re.search(OUTSIDE_WIDTH, name)
    ]
    if not names:
        return []
    return [
        f"muP divides the learning rate of {', '.join(names)} in {kind.title} by {config.width_factor:g}, "
        "which is right only if two of their dims grow with the width; to undo it, give them "
        f"learning_rate_factor: {config.width_factor:g} in optimizer.rules"
    ]


def _shapes(module: nn.Module) -> dict[str, list[int]]:
    return {name: list(value.shape) for name, value in module.named_parameters()}


@contextlib.contextmanager
def _empty_as_nan() -> Iterator[None]:
    """Let ``torch.empty`` give NaN, as it does in deterministic mode."""
    was_on = torch.are_deterministic_algorithms_enabled()
    only_warned = torch.is_deterministic_algorithms_warn_only_enabled()
    torch.use_deterministic_algorithms(mode=True, warn_only=True)
    try:
        yield
    finally:
        torch.use_deterministic_algorithms(was_on, warn_only=only_warned)


class _Trial:
    """The checks of one layer that need values."""

    def __init__(self, kind: Layer, config: TransformerConfig, seq_len: int) -> None:
        self._kind = kind
        with _empty_as_nan():
            self._module = build_as_trained(kind, config, torch.float32)
        self._inputs, self._others = random_inputs(config, 4, _LENGTH, torch.float32).chunk(2)
        self._long = random_inputs(config, 2, min(seq_len, MAX_TRIED_LENGTH), torch.float32)

    def run(self) -> list[str]:
        """Raise ConfigError for a mistake, and return warnings."""
        self._check_initial_values()
        self._check_repeats()
        with blaming(self._kind, f"the backward pass of {self._where()}"):
            self._module(self._inputs.clone().requires_grad_()).sum().backward()
        with torch.no_grad():
            whole = self._module(self._inputs)
            self._check_independence(whole)
            if isinstance(self._kind, Mixer) and self._kind.keeps_state:
                self._check_state(whole)
            if isinstance(self._kind, Mixer) and self._kind.masks_documents:
                self._check_documents()
        # Only a warning, since other tokens or other blocks may use them.
        idle = ", ".join(name for name, value in self._module.named_parameters() if value.grad is None)
        return [f"{self._kind.title} has parameters that get no gradient: {idle}"] if idle else []

    def _where(self) -> str:
        cls = type(self._module)
        return source_of(self._kind.build if cls.__module__.startswith("torch.") else cls.forward)

    def _refuse(self, what: str, *, got: str = "", fix: str = "") -> ConfigError:
        return ConfigError(f"{self._kind.title} {what}", where=self._where(), got=got, fix=fix)

    def _compare(self, found: Tensor, wanted: Tensor, what: str, fix: str) -> None:
        difference = float((found - wanted).abs().max())
        if not difference <= _TOLERANCE * float(wanted.abs().max()):
            raise self._refuse(what, got=f"outputs that differ by {difference:.3g}", fix=fix)

    @torch.no_grad()
    def _check_initial_values(self) -> None:
        """Then fill parameters of zeros, behind which no other mistake would show."""
        generator = torch.Generator().manual_seed(0)
        for name, value in self._module.named_parameters():
            if value.isnan().any():
                fix = "set them in __init__, for example with torch.nn.init"
                raise self._refuse("has a parameter without initial values", got=name, fix=fix)
            if not value.any():
                value.normal_(std=0.02, generator=generator)

    @torch.no_grad()
    def _check_repeats(self) -> None:
        buffers = {name: value.clone() for name, value in self._module.named_buffers()}
        random_state = torch.get_rng_state()
        inputs = self._inputs.clone()
        first = self._module(inputs).clone()
        if not torch.equal(inputs, self._inputs):
            raise self._refuse("changes its input in place", fix="write x = x + y, not x += y")
        if not first.isfinite().all():
            raise self._refuse("returns NaN or infinity for random inputs")
        if not torch.equal(random_state, torch.get_rng_state()):
            fix = "leave out dropout and noise: recomputation and resumed runs would draw other numbers"
            raise self._refuse("draws random numbers in its forward pass", fix=fix)
        self._module(self._others.clone())
        again = self._module(inputs)
        now = dict(self._module.named_buffers())
        changed = [name for name, value in buffers.items() if not torch.equal(value, now[name])]
        if changed or not torch.equal(first, again):
            raise self._refuse(
                "keeps state that it does not declare",
                got=f"a call changes {', '.join(changed)}" if changed else "another result in a second call",
                fix="store nothing in the module; a mixer with keeps_state = True gets a dict for decoding",
            )

    def _check_independence(self, whole: Tensor) -> None:
        other_row = torch.cat([self._inputs[:1], self._others[1:]])
        fix = "compute each row of the batch by itself"
        self._compare(self._module(other_row)[0], whole[0], "mixes the sequences of a batch", fix)
        other_end = torch.cat([self._inputs[:, :_SPLIT], self._others[:, _SPLIT:]], dim=1)
        fix = "let a position read only itself and earlier ones; pad a convolution on the left"
        self._compare(self._module(other_end)[:, :_SPLIT], whole[:, :_SPLIT], "reads later tokens", fix)
        if isinstance(self._kind, Mixer) and self._long.shape[1] > _LENGTH:
            # It may read far ahead, or read ahead only after its first chunk.
            for split in sorted((_SPLIT, self._long.shape[1] - _SPLIT)):
                self._long[1, :split] = self._long[0, :split]
                first, second = self._module(self._long)[:, :split]
                self._compare(second, first, "reads later tokens", fix)
        if not isinstance(self._kind, Mixer):
            end = self._module(self._inputs[:, _SPLIT:])
            self._compare(end, whole[:, _SPLIT:], "reads other tokens", "make it a Mixer")

    def _check_state(self, whole: Tensor) -> None:
        state: dict[str, Tensor] = {}
        outputs = []
        for piece in torch.split(self._inputs, [_SPLIT, 1, _LENGTH - _SPLIT - 1], dim=1):
            before = [(name, value, value.clone()) for name, value in state.items()]
            outputs.append(self._module(piece, state=state))
            entries: dict[str, object] = dict(state)
            for name, entry in entries.items():
                if not isinstance(entry, Tensor) or entry.shape[:1] != piece.shape[:1]:
                    raise self._refuse("has a state that is not a tensor [batch, …]", got=name)
            for name in [name for name, value, copy in before if not torch.equal(value, copy)]:
                fix = f"state[{name!r}] = a new tensor, since the samples of a prompt share the old one"
                raise self._refuse("changes its state in place", got=name, fix=fix)
        what = "gives other results piece by piece than for a whole sequence"
        fix = "put all that later tokens need into state, or leave out keeps_state"
        self._compare(torch.cat(outputs, dim=1), whole, what, fix)

    def _check_documents(self) -> None:
        positions = torch.cat([torch.arange(_SPLIT), torch.arange(_LENGTH - _SPLIT)]).expand(2, -1)
        apart = [self._module(part) for part in torch.tensor_split(self._inputs, [_SPLIT], dim=1)]
        what = "lets one document reach the next"
        fix = "begin anew where positions is 0, or leave out masks_documents"
        self._compare(self._module(self._inputs, positions=positions), torch.cat(apart, dim=1), what, fix)
