"""Build and run a causal language model of the library transformers as a whole model.

    ids ──▶ transformers' forward, up to the input of the output layer ──▶ hidden states
                └── its attention interface ──▶ tokenmill's attention, if the import found that it fits

``published_config`` finds out how a model can be run, and ``published_files`` imports and exports its
tensors. Shape letters are as in ``transformer``.
"""

import contextvars
import json
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill.base.installer import install_hint
from tokenmill.base.internals import read_internal
from tokenmill.errors import FormatError
from tokenmill.kernels.attention import ScoreOptions
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.kinds import TransformersModel
from tokenmill.models.whole.library import find_classes, import_transformers, keep_cpu_fallbacks
from tokenmill.models.whole.tensors import list_places

_IMPLEMENTATION = "tokenmill"
_MAX_COMPUTED_VALUES = 1 << 24
"""The size limit of stored float buffers that transformers may compute while the model is built."""
_CACHE_NAMES = ("past_key_values", "cache_params", "state")
"""The names under which the families of transformers take and return their caches."""
_POSITION_ARGUMENTS = ("position_ids", "cache_position")
MaskWatcher = Callable[[Callable[..., Any], int], None]
"""A callback that gets transformers' mask function and the mask's window size, or 0 for no window."""
_attend: contextvars.ContextVar[Callable[..., Tensor]] = contextvars.ContextVar("attend")
mask_watcher: contextvars.ContextVar[MaskWatcher | None] = contextvars.ContextVar("masks", default=None)


def build_published(
    kind: TransformersModel, sizes: TransformerConfig | None = None, implementation: str = ""
) -> Any:
    """Build the model in float32 on the meta device, with real values for the buffers that no file holds.

    Args:
        kind: the model's ``config.json`` and remote code.
        sizes: the config of the model's checkpoint, if it already has one.
        implementation: the attention implementation. Empty means the default of transformers.

    Raises:
        FormatError: transformers has no such model, or now builds it with other tensors.
    """
    config_json = kind.config if sizes is None else json.dumps(change_config(kind, sizes))
    content = json.loads(config_json, object_hook=_read_special_float)
    config_class, model_class = find_classes(content, kind.code)
    if content.get("rescale_every"):  # RWKV would divide its weights in place, to keep within float16
        content["rescale_every"] = 0
    config = config_class.from_dict(_without_dtypes(content))
    options = {"attn_implementation": implementation} if implementation else {}
    from_config = read_internal(model_class, "transformers.PreTrainedModel._from_config", kind.model_type)
    # Build in bfloat16 first, which reveals the tensors that the model family keeps in float32.
    with torch.device("meta"), torch.inference_mode(mode=False):
        model = from_config(config, dtype=torch.bfloat16, **options)
        _widen_tensors(model)
    with torch.device("cpu"), torch.random.fork_rng(devices=[]), torch.inference_mode(mode=False):
        model.initialize_weights()  # as from_pretrained does; it skips the tensors that are marked as loaded
    # A stored buffer that is still NaN was not computed, so its values must come from the files.
    for place in list_places(model):
        if place.is_stored and not place.value.is_meta and place.value.isnan().any():
            place.table[place.attribute] = place.value.to("meta")
    keep_cpu_fallbacks(model)
    if kind.names and digest_names(model) != kind.names:
        raise FormatError(
            f"transformers {import_transformers().__version__} builds {kind.model_type} with different "
            f"tensors than version {kind.version}, which imported this model",
            where="the checkpoint",
            fix=f"{install_hint(f'transformers=={kind.version}')}; then export it, and use that folder",
        )
    return model.eval()


def _empty_tensors(model: nn.Module, prefixes: tuple[str, ...]) -> None:
    """Replace the stored tensors whose paths have one of ``prefixes`` with constants that have no elements.

    A tensor stays if the model also has it at another path.
    """
    places = [place for place in list_places(model) if place.is_stored]
    kept_ids = {id(place.value) for place in places if not place.path.startswith(prefixes)}
    emptied = [(place, place.value.dtype) for place in places if id(place.value) not in kept_ids]
    for place, dtype in emptied:
        delattr(place.owner, place.attribute)
        empty = torch.empty(0, dtype=dtype, device="cpu")
        place.owner.register_buffer(place.attribute, empty, persistent=False)


def digest_names(model: nn.Module) -> str:
    """Return a digest of the names of a model's stored tensors."""
    return f"{zlib.crc32(' '.join(sorted(model.state_dict())).encode()):08x}"


def change_config(kind: TransformersModel, sizes: TransformerConfig) -> dict[str, Any]:
    """Return a model's ``config.json`` with the changes that jobs can make: new tokens, an untied head."""
    content: dict[str, Any] = json.loads(kind.config)
    text_config = content["text_config"] if isinstance(content.get("text_config"), dict) else content
    if sizes.vocab_size != kind.vocab_size:
        text_config["vocab_size"] = sizes.vocab_size
    if not sizes.tied_embeddings and kind.is_tied:
        content["tie_word_embeddings"] = False
        text_config["tie_word_embeddings"] = False
    return content


def _read_special_float(value: dict[str, Any]) -> Any:
    """Read infinity and NaN as transformers writes them."""
    return float(value["__float__"]) if value.keys() == {"__float__"} else value


def _without_dtypes(content: Any) -> Any:
    if not isinstance(content, dict):
        return content
    dropped = ("dtype", "torch_dtype", "quantization_config", "attn_implementation", "_attn_implementation")
    return {key: _without_dtypes(value) for key, value in content.items() if key not in dropped}


def _widen_tensors(model: Any) -> None:
    """Convert all float tensors to float32, and allocate the buffers that transformers is to compute.

    The tensors that must always stay in float32 are listed in the attribute ``exact`` of their modules.
    """
    name = "transformers.PreTrainedModel._keep_in_fp32_modules_strict"
    wildcard_patterns = read_internal(model, name, type(model).__name__)
    float32_patterns = [pattern.replace("*", ".*") for pattern in wildcard_patterns or ()]
    # Record the dtypes first, because converting a shared tensor changes it in all modules that use it.
    built_dtypes = [(place, place.value.dtype) for place in list_places(model)]
    for place, dtype in built_dtypes:
        value = place.value
        if value.is_floating_point():
            value.data = value.data.float()
        stays_float32 = dtype == torch.float32 or (
            dtype.is_floating_point and any(re.search(pattern, place.path) for pattern in float32_patterns)
        )
        if stays_float32:
            vars(place.owner)["exact"] = (*getattr(place.owner, "exact", ()), place.attribute)

        # Let transformers compute stored float buffers too. One may be a causal mask, which a trial could not
        # replace with random values.
        is_float_buffer = value.is_floating_point() and not isinstance(value, nn.Parameter)
        may_be_computed = is_float_buffer and value.numel() <= _MAX_COMPUTED_VALUES
        if place.is_stored and not may_be_computed:
            vars(value)["_is_hf_initialized"] = True  # transformers then skips the tensor
        elif value.is_meta:  # NaN will remain if transformers does not compute the values
            fill = torch.nan if value.is_floating_point() else 0
            place.table[place.attribute] = torch.full_like(value, fill, device="cpu")


class _HeadInput:
    """A replacement for the output layer's ``forward`` that records its input and computes no logits."""

    def __init__(self) -> None:
        self.found: list[Tensor] = []

    def __call__(self, hidden: Tensor) -> Tensor:
        self.found.append(hidden)
        return hidden.new_zeros(*hidden.shape[:-1], 1)


class _HeldCache:
    """A cache of transformers, stored in a sequence's state with the number of tokens that it holds.

    transformers changes the cache in place, and a forked sequence shares it. The first sequence to continue
    takes the cache and invalidates ``length``. The other sequences then fill a new cache from their ids.
    """

    def __init__(self, arguments: dict[str, Any] | None = None, length: int = -1) -> None:
        self.arguments = arguments or {}
        self.length = length

    def __getitem__(self, rows: object) -> "_HeldCache":
        return _HeldCache()


class TransformersModule(nn.Module):
    """An adapter that gives a model of transformers the interface of a custom ``nn.Module`` model.

    It has ``embed``, ``layers``, ``head`` and a ``forward`` that returns hidden states. It always runs in
    evaluation mode, and so without dropout, which a recomputation could not repeat.

    Attributes:
        published: the model of transformers.
    """

    def __init__(self, config: TransformerConfig, kind: TransformersModel) -> None:
        super().__init__()
        if kind.attention:
            _register_attention()
        self._kind = kind
        self.published: Any = build_published(kind, config, _IMPLEMENTATION if kind.attention else "")
        self._head_input = _HeadInput()
        self.published.get_output_embeddings().forward = self._head_input
        unused_prefixes = tuple(f"{path}." for path in kind.unused)
        for place in list_places(self.published):
            if f"{place.path}.".startswith(unused_prefixes):
                place.value.requires_grad_(False)
        if kind.omits_unused:
            _empty_tensors(self.published, unused_prefixes)
        self._blocks = find_blocks(self.published, kind)

    @property
    def embed(self) -> nn.Module:
        """The token embedding."""
        embedding: nn.Module = self.published.get_input_embeddings()
        return embedding

    @property
    def head(self) -> nn.Module:
        """The output layer."""
        head: nn.Module = self.published.get_output_embeddings()
        return head

    @property
    def layers(self) -> list[nn.Module]:
        """The blocks."""
        return self._blocks

    def train(self, mode: bool = True) -> "TransformersModule":
        """Record the mode, but leave the wrapped model in evaluation mode."""
        self.training = mode
        return self

    def forward(
        self,
        ids: Tensor,
        positions: Tensor | None = None,
        attend: Callable[..., Tensor] | None = None,
        state: dict[str, Any] | None = None,
    ) -> Tensor:
        """Return the input [B, S, H] of the output layer."""
        if state is not None:
            return self._continue(ids, positions, state)
        if not self._kind.attention:
            return self._run(input_ids=ids, use_cache=False)[0]
        assert attend is not None
        token = _attend.set(attend)
        try:
            return self._run(input_ids=ids, position_ids=positions, use_cache=False)[0]
        finally:
            _attend.reset(token)

    def _run(self, **arguments: Any) -> tuple[Tensor, Any]:
        """Call the transformers model, and return the input of its output layer and its own result."""
        self._head_input.found.clear()
        output = self.published(**arguments, return_dict=True)
        return self._head_input.found.pop(), output

    def _continue(self, new_ids: Tensor, positions: Tensor | None, state: dict[str, Any]) -> Tensor:
        """Return the hidden states of a sequence's new tokens, using its cache if that is up to date."""
        ids = torch.cat([state["ids"], new_ids], dim=1) if state else new_ids
        num_new = new_ids.shape[1]
        cache = state.get("cache") or _HeldCache()
        # Many recurrent families of transformers continue from a cache only with a single token.
        if num_new == 1 and cache.length == ids.shape[1] - 1:
            cache.length = -1  # the cache is about to change, so forks of this sequence must not use it
            position_arguments = {"position_ids": positions} if self._kind.cache == "takes_positions" else {}
            hidden, output = self._run(
                input_ids=new_ids, use_cache=True, **cache.arguments, **position_arguments
            )
        else:
            hidden, output = self._run(input_ids=ids, use_cache=bool(self._kind.cache))
        caches = {name: output[name] for name in _CACHE_NAMES if name in output}
        state["ids"] = ids
        state["cache"] = _HeldCache(caches, ids.shape[1]) if caches and self._kind.cache else _HeldCache()
        return hidden[:, -num_new:]


def find_blocks(model: nn.Module, kind: TransformersModel) -> list[nn.Module]:
    """Return the blocks of a model that are used for text, from all of its lists of blocks."""
    members = (
        (f"{path}.{name}", block)
        for path in kind.blocks
        for name, block in model.get_submodule(path)._modules.items()
    )
    return [block for path, block in members if block is not None and path not in kind.unused]


@dataclass(frozen=True)
class _Mask:
    """The object that replaces transformers' attention mask.

    It carries the forward pass's attention function to the layers, also during a recomputation.
    """

    attend: Callable[..., Tensor]
    has_window: bool


def _make_mask(*, mask_function: Callable[..., Any], local_size: int | None = None, **_: Any) -> _Mask | None:
    if local_size == 0:  # some families make the mask of a window that no block has
        return None
    if (watcher := mask_watcher.get()) is not None:
        watcher(mask_function, local_size or 0)
    return _Mask(_attend.get(), has_window=bool(local_size))


def _run_attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any, **options: Any
) -> tuple[Tensor, None]:
    """Run tokenmill's attention behind transformers' attention interface. The output is [B, S, N, D]."""
    sinks = options.pop("s_aux", None)
    soft_cap = options.get("softcap") or 0.0
    unsupported_tensors = [
        name
        for name, option in options.items()
        if isinstance(option, Tensor) and name not in _POSITION_ARGUMENTS
    ]
    if unsupported_tensors or not isinstance(attention_mask, _Mask):
        raise NotImplementedError(f"attention with {', '.join(unsupported_tensors) or 'a mask of its own'}")
    mixed = attention_mask.attend(
        query,
        key,
        value,
        scale=options.get("scaling"),
        has_window=attention_mask.has_window,
        options=ScoreOptions(soft_cap, sinks) if soft_cap or sinks is not None else None,
    )
    return mixed.transpose(1, 2).contiguous(), None


def _register_attention() -> None:
    transformers = import_transformers()
    transformers.AttentionInterface.register(_IMPLEMENTATION, _run_attention)
    transformers.AttentionMaskInterface.register(_IMPLEMENTATION, _make_mask)
