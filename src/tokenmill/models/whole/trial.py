"""Check a whole model by running it on the CPU with random weights, before any job is queued.

A whole model is a custom ``nn.Module`` or a model that transformers runs. Planning runs these *trials* for
custom modules, and the import of a model of transformers uses them too. They look for mistakes that would
otherwise silently give a wrong model, such as reading later tokens, or results that change with the
microbatch size, FSDP, recomputation or decoding.
"""

import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.utils.checkpoint import checkpoint

from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.kernels.attention import attention
from tokenmill.models.layers.trial_checks import (
    list_narrow_models,
    list_unregistered,
    refusing_random_numbers,
)
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.attention import PassAttention
from tokenmill.models.whole.kinds import OwnModule, arguments_of
from tokenmill.models.whole.model import call_module
from tokenmill.models.whole.own import check_constants
from tokenmill.models.whole.stand_ins import (
    MAX_REAL_VALUES,
    Observation,
    StandIns,
    describe_block,
    fill_stand_ins,
    is_stand_in,
    observing,
    on_cpu,
    plain_options,
    random_ids,
    running_blocks,
    shorten_chunks,
    without_saving,
)
from tokenmill.models.whole.tensors import blocks_of, name_tensors, root_of

MAX_TRIAL_LEN = 512
_MIN_TRIAL_LEN = 12
_MAX_SHORT_LEN = 16
_NARROW_VOCAB_SIZE = 256
_TOLERANCE = 2e-4
"""The relative difference in a token's hidden state that other matmul shapes can cause in float32."""
_LEAK_TOLERANCE = 1e-5
"""The tolerance if only other tokens' values differ, which changes only the shapes of experts' matmuls."""
_NUM_TRIES = 3
"""The number of random texts that a check may try before it fails.

Rounding can change a router's choice for one text, but a real fault shows with every text.
"""
_ROUTERS = {"gate", "router"}


def are_close(found: Tensor, expected: Tensor, tolerance: float = _TOLERANCE) -> bool:
    """Return whether each vector along the last dim is near its expected value, and finite."""
    if found.shape != expected.shape:
        return False
    distances = torch.linalg.vector_norm(found.float() - expected.float(), dim=-1)
    return bool((distances <= tolerance * torch.linalg.vector_norm(expected.float(), dim=-1) + 1e-12).all())


class ModelTrial:
    """A custom module or transformers model with random weights, and checks that it must pass.

    A check that fails raises ConfigError. Large matrices are replaced by placeholders that take no memory
    (see ``stand_ins``).

    Attributes:
        module: the model, in evaluation mode.
    """

    def __init__(self, config: TransformerConfig, length: int, dtype: torch.dtype = torch.float32) -> None:
        assert config.whole is not None
        self._config = config
        self._kind = config.whole
        self._length = min(
            max(length, _MIN_TRIAL_LEN), config.learned_positions or MAX_TRIAL_LEN, MAX_TRIAL_LEN
        )
        self._nodes: set[Any] = set()
        self.module = self._kind.build_whole(config).eval()
        fill_stand_ins(root_of(self.module), dtype)
        if self._length < _MAX_SHORT_LEN:
            shorten_chunks(self.module)
        # For each block, the index of the first block of its kind. Empty unless repeats are skipped.
        self._kinds: dict[nn.Module, object] = {}

    def skip_repeats(self) -> None:
        """From now on, run only the first of each set of alike blocks, unless the model then fails.

        A deep model would otherwise take minutes. ``observe`` still runs every block.
        """
        blocks = blocks_of(self.module)
        keys = list(map(describe_block, blocks))
        self._kinds = {block: keys.index(key) for block, key in zip(blocks, keys, strict=True)}
        try:
            self.run(self.draw_ids(1)[:, :2])
        except ConfigError:
            self._kinds = {}

    def _skipping(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which repeated blocks pass their input on unchanged."""
        results: dict[object, Any] = {}

        def run_block(block: nn.Module, run: Callable[[], Any], inputs: list[Tensor]) -> Any:
            block_kind = self._kinds[block]
            earlier_result = results.get(block_kind)
            outputs = earlier_result if isinstance(earlier_result, tuple) else (earlier_result,)
            # A block can be skipped if an earlier one of its kind returned a tensor of the input's shape.
            can_skip = inputs and isinstance(outputs[0], Tensor) and outputs[0].shape == inputs[0].shape
            if not can_skip:
                results[block_kind] = run()
                return results[block_kind]
            return (inputs[0], *outputs[1:]) if isinstance(earlier_result, tuple) else inputs[0]

        return running_blocks(list(self._kinds), run_block)

    def draw_ids(self, num_rows: int, seed: int = 0) -> Tensor:
        """Return random token ids [num_rows, length], with the trial's length."""
        return random_ids(self._config.vocab_size, num_rows, self._length, seed)

    def call(self, ids: Tensor, **options: Any) -> tuple[Tensor, Mapping[str, Tensor]]:
        """Return the hidden states and the auxiliary losses. The caller must have entered ``StandIns``."""
        options = plain_options(ids, self._config.sliding_window) | options
        try:
            return call_module(self._kind, self.module, ids, "a trial on the CPU", **options)
        except TokenmillError as error:
            raise ConfigError(
                error.what, where=error.where, expected=error.expected, got=error.got, fix=error.fix
            ) from error

    def run(self, ids: Tensor, **options: Any) -> Tensor:
        """Return the hidden states of some texts."""
        return self._run_with_losses(ids, **options)[0]

    def _run_with_losses(self, ids: Tensor, **options: Any) -> tuple[Tensor, Mapping[str, Tensor]]:
        with StandIns(), without_saving(), self._skipping():
            hidden, losses = self.call(ids, **options)
        return hidden.detach(), {name: value.detach() for name, value in losses.items()}

    def refuse(self, what: str, fix: str, got: str = "") -> ConfigError:
        """Return the error for a mistake of the model."""
        if isinstance(self._kind, OwnModule):
            mode = "training" if self.module.training else "evaluation"
            where = f"{self._kind.source}, in {mode} mode"
            return ConfigError(f"{self._kind.title} {what}", where=where, got=got, fix=fix)
        return ConfigError(f"{self._kind.title} {what}", where="config.json", got=got)

    def _passes_for_some_seed(self, check: Callable[[int], bool]) -> bool:
        """Return whether a check passes for at least one of several seeds."""
        return any(check(seed) for seed in range(_NUM_TRIES))

    def check_causal(self) -> None:
        """Check that a token's state depends on the tokens up to it, and on nothing else."""
        ids = self.draw_ids(1)
        tensors_before = self._copy_small_tensors()
        hidden = self.run(ids)
        if not hidden.isfinite().all():
            raise self.refuse(
                "returns values that are not finite", "look for a division by zero, or a logarithm"
            )
        changed = [
            name
            for name, value in self._copy_small_tensors().items()
            if not value.equal(tensors_before.get(name, value))
        ]
        if changed:
            fix = "do not change parameters or buffers in forward: ranks and recomputations would disagree"
            raise self.refuse("changes its own tensors in forward", fix, changed[0])
        if not are_close(self.run(ids), hidden, _LEAK_TOLERANCE):
            fix = "set dropout to 0, and keep nothing from one call to the next"
            raise self.refuse("draws random numbers or keeps state, which a resume would not repeat", fix)
        if not self._passes_for_some_seed(self._ignores_later_tokens):
            fix = "mask attention causally, and pad a convolution on the left only"
            raise self.refuse("reads later tokens, so its loss would be too low", fix)
        if not self._passes_for_some_seed(self._ignores_neighbours):
            fix = "do not take a mean, norm or top-k over the batch or over all positions"
            raise self.refuse("gives results that depend on other sequences or on padding in its batch", fix)

    def _copy_small_tensors(self) -> dict[str, Tensor]:
        """Return copies of the model's parameters and buffers, without the stand-ins for large matrices."""
        tensors = root_of(self.module).state_dict() | dict(root_of(self.module).named_buffers())
        return {
            name: value.nan_to_num()
            for name, value in tensors.items()
            if any(value.stride()) or not value.dim()
        }

    def _ignores_later_tokens(self, seed: int) -> bool:
        # Cut at odd positions, so that a leak within chunks of any even size shows.
        cuts = sorted({1, self._length // 2 | 1, self._length - 1})
        original, other = self.draw_ids(2, seed)
        rows = torch.stack([original, *(torch.cat([original[:cut], other[cut:]]) for cut in cuts)])
        expected = self.run(original.expand_as(rows))
        found = self.run(rows)
        pairs = enumerate(cuts, start=1)
        return all(are_close(found[row, :cut], expected[row, :cut], _LEAK_TOLERANCE) for row, cut in pairs)

    def _ignores_neighbours(self, seed: int) -> bool:
        """Return whether a text's results stay the same without the other row, and without its end."""
        ids = self.draw_ids(2, seed)
        hidden, losses = self._run_with_losses(ids)
        hidden_alone, losses_alone = self._run_with_losses(ids[1:])
        if losses.keys() != losses_alone.keys():
            return False
        # Each pair has a result for both rows, and the result for the second row alone.
        pairs = [(hidden, hidden_alone), *((losses[name], losses_alone[name]) for name in losses)]
        prefix_length = self._length // 2 - 1
        pairs.append((hidden[:, :prefix_length], self.run(ids[1:, :prefix_length])))
        return all(are_close(alone, batched[1:]) for batched, alone in pairs)

    def check_packing(self) -> None:
        """Check that tokens interact only through ``attend``, and that only ``positions`` locates them."""
        if not self._passes_for_some_seed(self._packs):
            fix = "let tokens interact only in attend, and locate them only by positions; or remove attend"
            raise self.refuse(
                "accepts `attend`, but gives different results when sequences are packed into a row", fix
            )

    def _packs(self, seed: int) -> bool:
        """Return whether two texts give the same results when they are packed into one row.

        One row interleaves them token by token, as decoding does. Another row has one after the other.
        """
        ids = self.draw_ids(2, seed)
        token_indices = torch.arange(ids.numel())
        order = torch.stack([token_indices.view(2, -1).t().flatten(), token_indices])
        text_indices = order // self._length
        positions = order % self._length
        distances = (positions[:, :, None] - positions[:, None])[:, None]
        mask = (text_indices[:, :, None] == text_indices[:, None])[:, None] & (distances >= 0)
        windowed = mask & (distances < (self._config.sliding_window or self._length))
        full = functools.partial(attention, mask=mask)
        local = functools.partial(attention, mask=windowed)
        found = self.run(ids.flatten()[order], positions=positions, attend=PassAttention((full, local)))
        return are_close(found, self.run(ids).flatten(0, 1)[order])

    @torch.no_grad()
    def check_state(self, padding_id: int | None = None) -> None:
        """Check that continuing a sequence piece by piece gives the same results as running it whole.

        The sequence contains ``padding_id``, because models like RoBERTa give that token a position only with
        a cache.
        """
        if not self._passes_for_some_seed(functools.partial(self._continues, padding_id)):
            fix = "put everything that the next call needs into `state`, and do not change it in place"
            raise self.refuse("gives different results with `state` than without it", fix)

    def _continues(self, padding_id: int | None, seed: int) -> bool:
        ids, other = self.draw_ids(2, seed)[:, None]
        if padding_id is not None:
            ids[0, 1] = padding_id
        expected = self.run(ids)
        tries_forks = isinstance(self._kind, OwnModule)
        # The positions at which the pieces end: three single tokens, or two longer pieces and three tokens.
        single_token_ends = (1, 2, 3)
        mixed_ends = (self._length - 6, self._length - 3, *range(self._length - 2, self._length + 1))
        for ends in (single_token_ends, mixed_ends):
            state: dict[str, Any] = {}
            for start, end in zip((0, *ends), ends, strict=False):
                positions = torch.arange(start, end)[None]
                # Forks of the sequence share its tensors, and continue with other tokens before and after it
                # does.
                fork = dict(state)
                if tries_forks:
                    self.run(other[:, start:end], positions=positions, state=dict(fork))
                found = self.run(ids[:, start:end], positions=positions, state=state)
                if not are_close(found, expected[:, start:end]):
                    return False
                if tries_forks:
                    self.run(other[:, start:end], positions=positions, state=fork)
        return True

    def check_backward(self) -> None:
        """Try the backward pass if the model has custom autograd functions. Call ``check_blocks`` first."""
        if not any(isinstance(node, BackwardCFunction) for node in self._nodes):
            return
        real_parameters = [
            value for value in self.module.parameters() if value.requires_grad and not is_stand_in(value)
        ]
        try:
            with torch.enable_grad(), StandIns():
                torch.autograd.grad(self.call(self.draw_ids(1))[0].sum(), real_parameters, allow_unused=True)
        except (AssertionError, RuntimeError) as error:
            raise self.refuse("fails in its backward pass", "", str(error)[:200]) from error

    def observe(self) -> tuple[Observation, set[Any]]:
        """Return the modules and tensors that a forward pass uses, and the nodes of its autograd graph."""
        with torch.enable_grad(), without_saving(), observing(root_of(self.module)) as seen:
            hidden, losses = self.call(self.draw_ids(1)[:, :_MIN_TRIAL_LEN])
        nodes: set[Any] = set()
        waiting = [result.grad_fn for result in (hidden, *losses.values())]
        while waiting:
            node = waiting.pop()
            if node is not None and node not in nodes:
                nodes.add(node)
                waiting += [parent for parent, _ in node.next_functions]
        return seen, nodes

    def check_blocks(self) -> None:
        """Check that a block's parameters are read only while it is called, which is when FSDP has them."""
        seen, self._nodes = self.observe()
        blocks = blocks_of(self.module)
        if not any(block in seen.outputs for block in blocks):
            raise self.refuse("calls none of its layers", "call each block as in x = block(x)")
        for name, (place, *_) in name_tensors(self.module).items():
            if not name.startswith("layers.") or not place.value.requires_grad:
                continue
            block = blocks[int(name.split(".")[1])]
            # For each read of the parameter, find the outermost block that was running, or None.
            reading_blocks = (
                next((running for running in stack if running in blocks), None)
                for stack in seen.readers.get(place.value, ())
            )
            if any(reader is not block for reader in reading_blocks):
                fix = "move that computation into the block's forward, or the parameter out of self.layers"
                raise self.refuse("reads a block's parameter outside the call of that block", fix, place.path)


def try_whole_model(config: TransformerConfig, seq_len: int) -> tuple[str, ...]:
    """Check a custom module in training and evaluation mode, and return warnings about it.

    Raises:
        ConfigError: the module fails a check.
    """
    return _try_cached(config, min(seq_len, MAX_TRIAL_LEN)) if isinstance(config.whole, OwnModule) else ()


@functools.lru_cache(maxsize=16)
@torch.inference_mode(mode=False)
def _try_cached(config: TransformerConfig, length: int) -> tuple[str, ...]:
    assert isinstance(config.whole, OwnModule)
    check_constants(config.whole, config)
    trial = ModelTrial(config, length)
    module: Any = trial.module
    if (module.head.weight is module.embed.weight) != config.tied_embeddings:
        fix = "write `if config.tied_embeddings: self.head.weight = self.embed.weight` in its constructor"
        raise trial.refuse(
            "ties its head differently from the config", fix, f"tied_embeddings: {config.tied_embeddings}"
        )
    arguments = arguments_of(type(trial.module))
    for is_training in (True, False):
        trial.module.train(is_training)
        trial.check_causal()
        with refusing_random_numbers(trial.refuse):
            trial.run(trial.draw_ids(1)[:, :_MIN_TRIAL_LEN])
        trial.check_blocks()
        if "attend" in arguments:
            trial.check_packing()
    if "state" in arguments and "attend" not in arguments:
        trial.check_state()
    trial.module.train()
    warnings = (*_check_recomputation(config), *_warn_of_unregistered(trial))
    return (*warnings, *_warn_of_unused(trial), *_warn_of_bfloat16(config))


def _check_recomputation(config: TransformerConfig) -> tuple[str, ...]:
    """Check that recomputation gives the same gradients, with real random weights.

    A large model is replaced by a narrower one. If no small enough model runs, a warning is returned instead.
    """
    candidates = [config]
    if config.num_parameters > MAX_REAL_VALUES:
        fewer_tokens = replace(config, vocab_size=min(config.vocab_size, _NARROW_VOCAB_SIZE))
        candidates = [*list_narrow_models(fewer_tokens), fewer_tokens]
    for candidate in candidates:
        try:
            if candidate.num_parameters > MAX_REAL_VALUES:
                continue
            trial = ModelTrial(candidate, _MIN_TRIAL_LEN)
            trial.module.train()
            trial.run(trial.draw_ids(1))
        except TokenmillError:  # the module may not allow these sizes
            continue
        if not _recomputes_alike(candidate, trial):
            fix = "pass values between blocks as arguments and results, not in attributes or global variables"
            raise trial.refuse("gives different gradients when its blocks are recomputed", fix)
        return ()
    return (
        "the model's gradients under recomputation were not checked, since it fails or stays large with a "
        f"smaller hidden_size and vocab_size; plan it once with at most {MAX_REAL_VALUES:,} parameters",
    )


def _recomputes_alike(config: TransformerConfig, trial: ModelTrial) -> bool:
    """Return whether the gradients are the same with and without recomputation of the blocks."""
    with torch.device("meta"):
        model = Transformer(config)
    fill_buffers(model, torch.device("cpu"))
    stored = model.state_dict()
    named = name_tensors(trial.module)
    model.load_state_dict(
        {name: named[name][0].value.detach().view(stored[name].shape) for name in stored}, assign=True
    )
    gradients = []
    for through in (None, functools.partial(checkpoint, use_reentrant=False)):
        with torch.enable_grad():
            hidden = model(trial.draw_ids(2)[:, :_MIN_TRIAL_LEN], through=through)
            loss = sum(map(torch.sum, model.take_own_losses().values()), hidden.sin().sum())
        try:
            found: Any = torch.autograd.grad(loss, list(model.parameters()), allow_unused=True)
        except RuntimeError as error:
            if through is None:
                raise trial.refuse(
                    "fails in its backward pass", "look for an in-place operation", str(error)
                ) from error
            return False
        gradients.append(torch.cat([gradient.flatten() for gradient in found if gradient is not None]))
    return are_close(gradients[0], gradients[1])


def _warn_of_unused(trial: ModelTrial) -> Iterator[str]:
    _, nodes = trial.observe()
    reached = {node.variable for node in nodes if hasattr(node, "variable")}
    head = set(trial.module.get_submodule("head").parameters())
    names = [
        name
        for name, value in trial.module.named_parameters()
        if value.requires_grad and value not in reached | head
    ]
    if names:
        yield f"{len(names)} parameters got no gradient in a test pass, such as {', '.join(names[:3])}"


def _warn_of_unregistered(trial: ModelTrial) -> Iterator[str]:
    """Yield a warning for each tensor that is neither a parameter nor a buffer.

    This is not an error, since a scalar works on any device, and any tensor works on a CPU.
    """
    for name in list_unregistered(trial.module):
        yield (
            f"the tensor {name} is neither a parameter nor a buffer, so it does not move to a GPU with the "
            f"model; write self.register_buffer({name!r}, …, persistent=False)"
        )


def _warn_of_bfloat16(config: TransformerConfig) -> Iterator[str]:
    try:
        trial = ModelTrial(config, _MIN_TRIAL_LEN, torch.bfloat16)
        trial.module.train()
        trial.run(trial.draw_ids(1))
    except ConfigError as error:
        yield f"the model fails in bfloat16, the default on GPUs: {error.what} at {error.where}: {error.got}"


@functools.lru_cache(maxsize=16)
@torch.inference_mode(mode=False)
def find_adaptable(config: TransformerConfig) -> frozenset[str]:
    """Return the ``name_pattern`` of the weight of each linear layer on which a LoRA adapter would learn.

    An adapter does not learn if the model reads the layer's weight without calling the layer, or if no
    gradient reaches it. Routers are left out, and so is the projection after a state space layer, which PEFT
    rejects.
    """
    with on_cpu():
        trial = ModelTrial(config, _MIN_TRIAL_LEN)
        seen, nodes = trial.observe()
    is_adaptable: dict[str, bool] = {}
    for name, (place, *_) in name_tensors(trial.module).items():
        if not isinstance(place.owner, nn.Linear) or place.value not in seen.readers:
            continue
        is_called = all(stack[-1:] == (place.owner,) for stack in seen.readers[place.value])
        learns = any(node in nodes for node in seen.outputs.get(place.owner, ()))
        parent = root_of(trial.module).get_submodule(".".join(place.path.split(".")[:-2]))
        is_refused = name.endswith(".out_proj.weight") and hasattr(parent, "A_log")
        is_router = not _ROUTERS.isdisjoint(name.split(".")) and not isinstance(config.whole, OwnModule)
        is_fit = is_called and learns and not is_refused and not is_router
        is_adaptable[name_pattern(name)] = is_adaptable.get(name_pattern(name), True) and is_fit
    return frozenset(name for name, is_fit in is_adaptable.items() if is_fit)


def name_pattern(name: str) -> str:
    """Replace the indices in a tensor's name with ``*``, since a short text does not reach every expert.

    >>> name_pattern("layers.3.mlp.experts.17.up.weight")
    'layers.*.mlp.experts.*.up.weight'
    """
    return re.sub(r"(?<=\.)\d+(?=\.)", "*", name)
