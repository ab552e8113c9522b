"""Wrap a *whole model* in the interface of ``Transformer``, so that all jobs and engines accept it.

A whole model is a custom ``nn.Module`` or a model of the library transformers, which runs its own
``forward``. Its tensors are kept in plain *holder* modules under tokenmill's names, where sharding,
checkpoints and LoRA can replace them, and are bound into the module before each pass. Each call of one of its
blocks is intercepted:

    forward ──▶ the module's forward ──calls a block──▶ through(holder, x, call) ──▶ the block's own forward

``through`` is where FSDP gathers a block and where the block is recomputed. Shape letters are as in
``transformer``.
"""

import contextvars
import copy
import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from tokenmill.config.custom import blaming
from tokenmill.errors import ConfigError
from tokenmill.kernels.attention_tiled import soft_capped
from tokenmill.models.attention import Attend, BlockWrapper, ForwardContext, KVCache, WithinDocuments, times
from tokenmill.models.parameters import fill_buffers, initialise
from tokenmill.models.recurrent import RecurrentState, StateCache
from tokenmill.models.rope import RopeTables
from tokenmill.models.stage_boundary import StageBoundary
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.attention import PassAttention
from tokenmill.models.whole.kinds import OwnModule, WholeKind, arguments_of
from tokenmill.models.whole.own import Constructed, build_on_cpu
from tokenmill.models.whole.tensors import EMBED, HEAD, Bindings, blocks_of
from tokenmill.parallel.layout import Layout
from tokenmill.parallel.parts import Chunk, vocabulary_part

_BIAS_COLUMNS = 8
"""The extra columns that carry the head's bias through the fused losses.

One column would do, but matmuls on a GPU are fastest with a multiple of eight.
"""
_NUMBER = "tokenmill_block_number"
"""The attribute in which an intercepted block stores its index."""
_BlockRunner = Callable[[int, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
_runner: contextvars.ContextVar[_BlockRunner | None] = contextvars.ContextVar("block_runner", default=None)


@dataclass(frozen=True, kw_only=True)
class BlockCall(ForwardContext):
    """The forward context of a block of a custom ``nn.Module`` or of a transformers model.

    It holds only a function that runs the block, which may have any arguments and results. The context has no
    RoPE tables and no attention functions.
    """

    run: Callable[[Tensor], Tensor] = field(repr=False)
    """Runs the block with the given input activation, and returns the block's output activation."""


class _Block(nn.Module):
    """The holder of one block's tensors, which a ``BlockWrapper`` gets instead of the real block."""

    def forward(self, x: Tensor, call: BlockCall) -> Tensor:
        return call.run(x)


class _Invocation:
    """One call of a block, with its arguments saved so that a recomputation gets them as they were.

    Blocks may add to a list, a dict or a cache that later blocks read. So only the first run gets the
    original containers, and each recomputation gets copies.
    """

    def __init__(self, forward: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._forward = forward
        self._keywords = list(kwargs)
        # All arguments are kept in one list, with the values of the keyword arguments last.
        arguments = [*args, *kwargs.values()]
        self._original_arguments: list[Any] | None = arguments  # None after the first run
        self._saved_arguments: list[Any] = _copy_containers(arguments) if torch.is_grad_enabled() else []
        # The block's input activation is taken to be its first floating-point tensor.
        activation_indices = (index for index, value in enumerate(arguments) if _is_activation(value))
        self._input_index = next(activation_indices, None)
        self.input = torch.empty(0) if self._input_index is None else arguments[self._input_index]
        self.results: list[Any] = []

    def __call__(self, x: Tensor) -> Tensor:
        """Run the block on ``x``, and return its first floating-point result, or ``x`` if it has none."""
        arguments = self._original_arguments
        is_first_run = arguments is not None
        if arguments is None:
            arguments = _copy_containers(self._saved_arguments)
        self._original_arguments = None
        if self._input_index is not None:
            arguments[self._input_index] = x
        num_positional = len(arguments) - len(self._keywords)
        keyword_arguments = dict(zip(self._keywords, arguments[num_positional:], strict=True))
        result = self._forward(*arguments[:num_positional], **keyword_arguments)
        if is_first_run:
            self.results.append(result)
        outputs = result if isinstance(result, tuple | list) else [result]
        return next(filter(_is_activation, outputs), x)


def _is_activation(value: object) -> bool:
    return isinstance(value, Tensor) and value.is_floating_point()


def _copy_containers(value: Any) -> Any:
    """Copy nested lists, tuples, dicts and caches of transformers, but not the tensors in them."""
    if type(value) in (list, tuple):
        return type(value)(map(_copy_containers, value))
    if type(value) is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    # XLM, for one, fills a cache of transformers even in training.
    if any(cls.__module__ == "transformers.cache_utils" for cls in type(value).__mro__):
        cache = copy.copy(value)
        vars(cache).update(_copy_containers(vars(value)))
        return cache
    return value


@functools.cache
def _intercepted(cls: type[nn.Module]) -> type[nn.Module]:
    """Return a subclass of a block's class whose ``forward`` goes through the current block runner.

    Patching the method on the instance instead would create a reference cycle.
    """

    @functools.wraps(cls.forward)
    def forward(self: nn.Module, *args: Any, **kwargs: Any) -> Any:
        if (runner := _runner.get()) is None:
            return cls.forward(self, *args, **kwargs)
        token = _runner.set(None)  # a block that another block calls counts as part of that block
        try:
            return runner(vars(self)[_NUMBER], functools.partial(cls.forward, self), args, kwargs)
        finally:
            _runner.reset(token)

    return type(cls.__name__, (cls,), {"forward": forward, "__module__": cls.__module__})


def call_module(
    kind: WholeKind, module: nn.Module, ids: Tensor, during: str = "forward", **offered: Any
) -> tuple[Tensor, Mapping[str, Tensor]]:
    """Call a module, and return its hidden states and its auxiliary losses by name.

    The module gets those ``offered`` keyword arguments that its ``forward`` takes.

    Raises:
        TokenmillError: the module's code raised an error, or its result has the wrong form.
    """
    accepted_arguments = arguments_of(type(module))
    with blaming(kind.cls if isinstance(kind, OwnModule) else module.published, during):
        result = module(ids, **{name: value for name, value in offered.items() if name in accepted_arguments})
    hidden, losses = result if isinstance(result, tuple) and len(result) == 2 else (result, {})
    expected = (*ids.shape, cast("nn.Linear", module.head).in_features)
    where = kind.source if isinstance(kind, OwnModule) else "config.json"
    if not isinstance(hidden, Tensor) or hidden.shape != expected or not isinstance(losses, Mapping):
        raise ConfigError(
            f"{kind.title} does not return hidden states",
            where=where,
            expected=f"the input of its head, {list(expected)}, alone or with a dict of losses",
            got=_describe(result),
            fix="return the states before the head: tokenmill applies the head itself",
        )
    for name, loss in losses.items():
        if not isinstance(loss, Tensor) or loss.dim() != 2 or len(loss) != len(ids):
            raise ConfigError(
                f"the loss {name!r} of {kind.title} does not have one value per position",
                where=where,
                expected=f"a tensor [{len(ids)}, positions]",
                got=_describe(loss),
                fix="return it unreduced, as with reduction='none': the trainer reduces over all ranks",
            )
    return hidden, losses


def _describe(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(_describe, value))
    return f"a tensor {list(value.shape)}" if isinstance(value, Tensor) else f"a {type(value).__name__}"


class WholeModel(Transformer):
    """A ``Transformer`` that runs a custom module or a model of transformers.

    ``Transformer(config)`` returns this class if the config names such a module or model.

    Attributes:
        bindings: the attributes of the module and its submodules that hold each tensor.

    Raises:
        ConfigError: the layout has more than data parallelism, or the module cannot be built.
    """

    def __init__(
        self, config: TransformerConfig, layout: Layout | None = None, chunk: Chunk | None = None
    ) -> None:
        nn.Module.__init__(self)
        assert config.whole is not None
        self._kind = config.whole
        self.config = config
        self.layout = layout or Layout.alone()
        self._kind.check_layout(tp=self.layout.tp.size, cp=self.layout.cp.size, pp=self.layout.pp.size)
        self.chunk = Chunk.whole(config.num_layers)
        self.tied = {}
        self.boundary = StageBoundary(config, self.layout)
        self._rows = vocabulary_part(config.vocab_size, self.layout.tp)
        self._own_losses: Mapping[str, Tensor] = {}
        device = torch.empty(0).device
        with torch.device("meta"):
            self._adopt(
                self._kind.build_whole(config), has_head=layout is not None or not config.tied_embeddings
            )
        if device.type != "meta":
            fill_buffers(self.to_empty(device=device), device)
            initialise(self, seed=0)

    def _adopt(self, module: nn.Module, *, has_head: bool) -> None:
        """Move a module's tensors into submodules with tokenmill's names, and intercept its blocks."""
        self._module: nn.Module
        vars(self)["_module"] = module  # not registered as a child, since the holders own its tensors
        self.add_module("embed", nn.Module())
        self.embed.sparse = False
        self.layers = nn.ModuleDict({str(number): _Block() for number in range(self.config.num_layers)})
        self.bindings = Bindings(self, module)
        self.head = None
        if has_head:
            self._add_head()
        # Find the name of the head's bias. It is empty if the head has none.
        head = module.head
        bias_names = (
            name
            for name, places in self.bindings.named.items()
            if any(place.owner is head and place.attribute == "bias" for place in places)
        )
        self._bias = next(bias_names, "")
        # Intercept each block once, even if the module lists it several times.
        for number, block in enumerate(blocks_of(module)):
            if _NUMBER not in vars(block):
                vars(block)[_NUMBER] = number
                original: Any = type(block)
                block.__class__ = _intercepted(original)
        if isinstance(self._kind, OwnModule):
            self._keep_initial_values(self._kind)

    def _keep_initial_values(self, kind: OwnModule) -> None:
        """Initialise all stored tensors as one call of the constructor does with the run's seed."""
        for name in self.bindings.named:
            if name == HEAD and self.head is None:
                continue
            path, _, attribute = name.rpartition(".")
            source = self.tied.get(name, name)
            initialiser = Constructed(kind, self.config, self.bindings.named[source][0].path, source)
            vars(self.get_submodule(path)).setdefault("draws", {})[attribute] = initialiser

    def forward(
        self,
        inputs: Tensor,
        *,
        positions: Tensor | None = None,
        mask: Tensor | None = None,
        attend: Attend | tuple[Attend, Attend] | None = None,
        cache: KVCache | None = None,
        rope: tuple[RopeTables, RopeTables] | None = None,
        through: BlockWrapper | None = None,
    ) -> Tensor:
        """Return the hidden states before the output layer.

        The arguments are those of ``Transformer.forward``, but ``rope`` is not used.
        """
        self._bind(inputs.device)
        token = _runner.set(functools.partial(self._run_block, through))
        try:
            if self._kind.takes_attention:
                hidden = self._run_attending(inputs, positions, mask, attend, cache)
            else:
                hidden = self._run_rows(inputs, mask, attend, cache)
        finally:
            _runner.reset(token)
        return times(hidden.to(self.embed.weight.dtype), self.config.output_factor)

    def _bind(self, device: torch.device) -> None:
        """Put the current tensors into the wrapped module, and copy the training mode to it."""
        build_on_cpu.cache_clear()  # the initial values have been copied by now
        embedding_weight = self.embed.weight
        if self.head is not None or self.config.tied_embeddings:
            head = self.head_weight
        else:  # a reward model has no head, so bind a placeholder that takes no memory
            if len(self.bindings.named[HEAD]) > 1:
                raise ConfigError(
                    "a reward model has no head, but this model uses its head's weight elsewhere too",
                    where="model",
                    got=", ".join(place.path for place in self.bindings.named[HEAD]),
                    fix="give those layers a weight of their own",
                )
            head = embedding_weight.new_zeros(()).expand(self.config.vocab_size, self.config.hidden_size)
        self.bindings.bind(head, device, embedding_weight.dtype)
        if isinstance(embedding := self.bindings.named[EMBED][0].owner, nn.Embedding):
            embedding.sparse = self.embed.sparse
        if self._module.training != self.training:
            self._module.train(self.training)

    def _run_attending(
        self,
        ids: Tensor,
        positions: Tensor | None,
        mask: Tensor | None,
        attend: Attend | tuple[Attend, Attend] | None,
        cache: KVCache | None,
    ) -> Tensor:
        """Run a module that accepts tokenmill's attention function as its argument ``attend``."""
        if attend is None:
            attend = self._attention_functions(positions, mask, is_cached=cache is not None)
        if positions is None:
            self.config.check_seq_len(ids.shape[1], where="seq_len", fix="use shorter sequences")
            positions = torch.arange(ids.shape[1], device=ids.device)[None]
        if self.config.learned_positions:  # callers check lengths; only padding and draft tokens go beyond
            positions = positions.clamp(0, self.config.learned_positions - 1)
        attention = PassAttention(attend if isinstance(attend, tuple) else (attend, attend), cache)
        return self._call(ids, positions=positions.expand(len(ids), -1), attend=attention)

    def _run_rows(self, ids: Tensor, mask: Tensor | None, attend: object, cache: object) -> Tensor:
        """Run a module that does its own attention or mixing.

        The input is either rows that are padded on the right, or the new tokens of cached sequences, which
        are then run one after another.
        """
        if isinstance(attend, WithinDocuments):
            self._kind.require("masks_documents")
        if mask is None and cache is None:
            return self._call(ids, positions=_count_positions(ids, 0))
        if mask is not None or not isinstance(cache, StateCache):
            raise ConfigError(
                f"{self._kind.title} supports neither an attention mask nor a plain KV cache",
                where="forward",
                fix="give each sequence a row of its own, padded on the right",
            )
        sequences = cache.states(0, ids.shape[1])
        pieces = torch.split(ids, [length for length, _ in sequences], dim=1)
        pairs = zip(pieces, sequences, strict=True)
        return torch.cat([self._continue(piece, state) for piece, (_, state) in pairs], dim=1)

    def _continue(self, new_ids: Tensor, state: RecurrentState) -> Tensor:
        """Return the hidden states of a sequence's new tokens, and update the sequence's state."""
        ids = torch.cat([state["tokenmill_ids"], new_ids], dim=1) if state else new_ids
        num_new = new_ids.shape[1]
        if "state" in arguments_of(type(self._module)):
            module_state = {name: value for name, value in state.items() if name != "tokenmill_ids"}
            positions = _count_positions(new_ids, ids.shape[1] - num_new)
            hidden = self._call(new_ids, positions=positions, state=module_state)
            state.clear()
            state.update(module_state)
        else:
            # A module without an argument `state` is run on all ids so far, which works for any causal model.
            hidden = self._call(ids, positions=_count_positions(ids, 0))[:, -num_new:]
        state["tokenmill_ids"] = ids
        return hidden

    def _call(self, ids: Tensor, **options: Any) -> Tensor:
        everyone = self.layout.everyone
        during = f"forward on rank {everyone.rank}" if everyone.size > 1 else "forward"
        hidden, self._own_losses = call_module(self._kind, self._module, ids, during, **options)
        return hidden

    def _run_block(
        self,
        through: BlockWrapper | None,
        number: int,
        forward: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> Any:
        """Run one intercepted block through ``through``, and return the block's original result."""
        invocation = _Invocation(forward, args, kwargs)
        empty_tables = (invocation.input.new_empty(0),) * 2
        call = BlockCall(
            rope=cast("Any", (empty_tables, empty_tables)), attend=cast("Any", ()), run=invocation
        )
        block = self.layers[str(number)]
        if through is None:
            block(invocation.input, call)
        else:
            through(block, invocation.input, call)
        # Pop the result: the autograd graph refers to the invocation, so keeping it would form a cycle.
        return invocation.results.pop()

    def take_own_losses(self) -> dict[str, Tensor]:
        """Return and clear the auxiliary losses of the last forward pass, each [B, S or fewer]."""
        losses, self._own_losses = self._own_losses, {}
        sum_dtype = torch.promote_types(self.embed.weight.dtype, torch.float32)
        return {name: losses[name].to(sum_dtype) for name in sorted(losses)}

    def head_operands(self, hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Return hidden states and a weight whose matmul gives the logits.

        If the head has a bias, it is appended to the weight as a column, and ones are appended to the hidden
        states.
        """
        if not self._bias:
            return hidden, self.head_weight
        ones = hidden.new_ones(*hidden.shape[:-1], _BIAS_COLUMNS)
        columns = functional.pad(self._head_bias()[:, None], (0, _BIAS_COLUMNS - 1))
        return torch.cat([hidden, ones], dim=-1), torch.cat([self.head_weight, columns], dim=1)

    def logits(self, hidden: Tensor) -> Tensor:
        """Return the logits [..., V] of hidden states [..., H]."""
        logits = functional.linear(hidden, self.head_weight, self._head_bias() if self._bias else None)
        cap = self.config.logit_soft_cap
        return soft_capped(logits, cap) if cap else logits

    def _head_bias(self) -> Tensor:
        path, _, attribute = self._bias.rpartition(".")
        bias: Tensor = getattr(self.get_submodule(path), attribute)
        return times(bias.to(self.embed.weight.dtype), self.config.output_factor)


def _count_positions(ids: Tensor, start: int) -> Tensor:
    return torch.arange(start, start + ids.shape[1], device=ids.device).expand(len(ids), -1)
