"""Run Hugging Face sequence classifiers in batches of texts of similar length.

This is the part of ``data.filters.encoder`` and ``data.trained.train_scorer`` that needs torch. They import
it when a model is loaded.

For BERT and its relatives, ``_PackedLayers`` replaces the transformer layers to save work. It computes the
last layer only for the first token, which is the only one that the head reads. On a CPU it also runs all
layers without padding. The embeddings and the head always come from transformers.

Shapes: B texts, T tokens of a text, N tokens of all texts, H hidden size, A heads, D head dim.
"""

import contextlib
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import safetensors
import torch
import transformers
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.parallel.devices import choose_device, choose_dtype, threads
from tokenmill.parallel.gpu_check import require_given_gpu

__all__ = ["require_given_gpu"]

Floats = npt.NDArray[np.float32]
Encoded = dict[str, list[int]]

_BATCH_TOKENS = {"cpu": 1024, "cuda": 65_536}
"""Default number of tokens in a batch, by device type. On a CPU the activations should fit in the cache."""
_MIN_FILL = 0.8
"""Minimum length of a batch's shortest text as a share of its longest, which limits the padding."""
_MIN_PACKED_FILL = 0.25
"""The same minimum when the layers run without padding, so that only the embeddings are padded."""
_CHARACTERS_PER_TOKEN = 8
"""Generous estimate that is used to cut a long text before it is tokenized."""
_BERT = (
    "encoder",
    "attention.self.query attention.self.key attention.self.value attention.output.dense "
    "attention.output.LayerNorm intermediate.dense intermediate.intermediate_act_fn output.dense "
    "output.LayerNorm",
)
_DISTILBERT = (
    "transformer",
    "attention.q_lin attention.k_lin attention.v_lin attention.out_lin sa_layer_norm ffn.lin1 ffn.activation "
    "ffn.lin2 output_layer_norm",
)
_FAMILIES = dict.fromkeys(("bert", "roberta", "xlm-roberta", "camembert", "electra"), _BERT) | {
    "distilbert": _DISTILBERT
}
"""The model types whose head reads only the first token.

Each maps to the name of the module that holds the layers, and to the paths of a layer's submodules in the
order of the fields of ``_Layer``.
"""
_PROBES = ("A mill by the river.", "The town")
"""Texts on which ``_PackedLayers`` is compared with the unmodified model."""
_PROBE_TOLERANCE = 1e-4
_HEAD = re.compile(r"(^|\.)(pooler|pre_classifier|classifier|head|score)\.")
"""Matches the names of the weights that belong to a classification head."""
_SURROGATE = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, kw_only=True)
class EncoderOptions:
    """Options for running a classifier, documented in ``data.filters.encoder.EncoderConfig``."""

    max_tokens: int = 512
    batch_tokens: int = 0
    query: str = ""
    dtype: str = "auto"
    device: str = "cpu"
    num_threads: int = 1


class SequenceClassifier:
    """A sequence classifier and its tokenizer, loaded from a Hugging Face folder.

    With ``new_head``, the model gets a regression head with one output, whose weights ``save`` sets.

    Raises:
        InputError: the folder has no trained classifier (with ``new_head``, no encoder) or no tokenizer.
        FormatError: the files are damaged, or transformers does not know the model type.
        ConfigError: the query leaves no space for a text.
    """

    def __init__(self, folder: Path, options: EncoderOptions, *, where: str, new_head: bool = False) -> None:
        self._options = options
        self.device = choose_device(options.device, 0)
        if self.device.type == "cpu":
            keep_freed_memory()
        self._tokenizer, model = _load(folder, where, new_head)
        self._model = model.eval()
        config = model.config
        self.labels: list[str] = [str(config.id2label[index]) for index in range(config.num_labels)]
        self.is_multi_label: bool = config.problem_type == "multi_label_classification"
        self.is_regression: bool = config.num_labels == 1 or config.problem_type == "regression"
        self.max_tokens: int = min(
            options.max_tokens, self._tokenizer.model_max_length, _max_positions(model)
        )
        self.num_truncated = 0
        """Number of texts so far that reached ``max_tokens``."""
        num_query_tokens = len(self._tokenizer(options.query, "a")["input_ids"]) if options.query else 0
        if num_query_tokens > self.max_tokens:
            expected = f"less than {self.max_tokens} tokens"
            raise ConfigError(
                "the query is too long", where="query", expected=expected, got=str(num_query_tokens)
            )
        self._packed = self._build_checked_packed_layers()
        model.to(self.device, choose_dtype(options.dtype, self.device))

    @property
    def is_packed(self) -> bool:
        """Whether the faster ``_PackedLayers`` are used instead of the layers of transformers."""
        return self._packed is not None

    def logits(self, texts: Sequence[str]) -> Floats:
        """Return the outputs of the model, ``[texts, labels]``."""
        result = np.zeros((len(texts), len(self.labels)), np.float32)
        for rows, logits in self._run_batches(texts):
            result[rows] = logits.float().cpu().numpy()
        return result

    def features(self, texts: Sequence[str]) -> Floats:
        """Return the inputs of the head's last linear layer, ``[texts, features]``."""
        layer = self._last_layer()
        layer_inputs = list[Tensor]()
        result = np.zeros((len(texts), layer.in_features), np.float32)
        with layer.register_forward_pre_hook(lambda _, args: layer_inputs.append(args[0])):
            for rows, _ in self._run_batches(texts):
                result[rows] = layer_inputs.pop().float().cpu().numpy()
        return result

    def save(self, folder: Path, weight: npt.NDArray[np.float64], bias: float) -> None:
        """Set the weights of the head's last linear layer, and save the model as a Hugging Face folder."""
        layer = self._last_layer()
        layer.weight.data = torch.tensor(weight[None])
        layer.bias.data = torch.tensor([bias])
        self._tokenizer.model_max_length = self.max_tokens
        self._model.to("cpu", torch.float32).save_pretrained(folder)
        self._tokenizer.save_pretrained(folder)

    def _last_layer(self) -> nn.Linear:
        """Return the head's last linear layer, which must have one output and a bias."""
        layer = [module for module in self._model.modules() if isinstance(module, nn.Linear)][-1]
        if layer.out_features != 1 or "bias" not in dict(layer.named_parameters()):
            raise InputError(
                "a regression head cannot be fitted to this model",
                expected="an encoder, such as BERT, RoBERTa or DeBERTa",
                got=self._model.config.model_type,
                fix="--encoder Snowflake/snowflake-arctic-embed-m",
            )
        return layer

    def _build_checked_packed_layers(self) -> "_PackedLayers | None":
        """Build ``_PackedLayers`` for the model, and check their logits against the unmodified model.

        Returns None if the model is not supported or the logits differ.
        """
        config = self._model.config
        probes = self._encode(_PROBES)
        if config.model_type not in _FAMILIES or config.pad_token_id is None:
            return None
        with threads(self._options.num_threads), torch.inference_mode():
            reference_logits = torch.cat([self._forward([probe], None) for probe in probes])
            try:
                packed = _PackedLayers(self._model, has_padding=self.device.type != "cpu")
                packed_logits = self._forward(probes, packed)
            except (AttributeError, TypeError, ValueError, RuntimeError):  # another layout in transformers
                return None
        return (
            packed
            if torch.allclose(packed_logits, reference_logits, _PROBE_TOLERANCE, _PROBE_TOLERANCE)
            else None
        )

    def _run_batches(self, texts: Sequence[str]) -> Iterator[tuple[list[int], Tensor]]:
        """Yield the indices of the texts of each batch, and their logits."""
        encoded = self._encode(texts)
        pad_id = self._model.config.pad_token_id
        lengths = [len(item["input_ids"]) for item in encoded]
        self.num_truncated += lengths.count(self.max_tokens)
        batch_tokens = self._options.batch_tokens
        # Without a padding token, every batch holds a single text.
        budget = 1 if pad_id is None else batch_tokens or _BATCH_TOKENS[self.device.type]
        min_fill = _MIN_FILL if self._packed is None or self._packed.has_padding else _MIN_PACKED_FILL
        with threads(self._options.num_threads), torch.inference_mode():
            for rows in _batches(lengths, budget, min_fill):
                yield rows, self._forward([encoded[row] for row in rows], self._packed)

    def _forward(self, items: Sequence[Encoded], packed: "_PackedLayers | None") -> Tensor:
        """Return the logits of one batch, computed with ``packed`` or else with the model's own layers."""
        padded = _pad_batch(items, self._model.config.pad_token_id or 0)
        inputs = {key: ids.to(self._model.device) for key, ids in padded.items()}
        if packed is not None:
            inputs.pop("attention_mask", None)
        lengths = [len(item["input_ids"]) for item in items]
        with contextlib.nullcontext() if packed is None else packed.installed(lengths):
            logits: Tensor = self._model(**inputs).logits
        return logits

    def _encode(self, texts: Sequence[str]) -> list[Encoded]:
        """Tokenize the texts, truncated to ``max_tokens``.

        To save time, only the start of a long text is tokenized. If that start turns out to have fewer than
        ``max_tokens`` tokens, the whole text is tokenized after all.
        """
        full_texts = [_SURROGATE.sub("\ufffd", text) for text in texts]
        if self._tokenizer.truncation_side != "right":
            return self._tokenize(full_texts)
        max_characters = self.max_tokens * _CHARACTERS_PER_TOKEN
        prefixes = [
            text if len(text) <= max_characters else text[:max_characters].rpartition(" ")[0]
            for text in full_texts
        ]
        encoded = []
        for item, prefix, text in zip(self._tokenize(prefixes), prefixes, full_texts, strict=True):
            is_prefix_enough = prefix == text or len(item["input_ids"]) == self.max_tokens
            encoded.append(item if is_prefix_enough else self._tokenize([text])[0])
        return encoded

    def _tokenize(self, texts: list[str]) -> list[Encoded]:
        """Tokenize and truncate the texts. If the options have a query, each text is paired with it."""
        if not texts:
            return []
        query = self._options.query
        parts = ([query] * len(texts), texts) if query else (texts,)
        columns = self._tokenizer(*parts, truncation=True, max_length=self.max_tokens)
        items = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
        # a decoder's tokenizer gives no token for an empty text
        return [item if item["input_ids"] else self._tokenize(["."])[0] for item in items]


@dataclass(frozen=True)
class _Layer:
    """The submodules of a post-norm transformer layer (Devlin et al. 2019, arXiv 1810.04805)."""

    query: nn.Linear
    key: nn.Linear
    value: nn.Linear
    output: nn.Linear
    attention_norm: Callable[[Tensor], Tensor]
    up: nn.Linear
    activation: Callable[[Tensor], Tensor]
    down: nn.Linear
    mlp_norm: Callable[[Tensor], Tensor]

    def after_attention(self, states_nh: Tensor, mixed_nh: Tensor) -> Tensor:
        """Compute the layer's output from its input and the attention output ``mixed_nh``."""
        states_nh = self.attention_norm(self.output(mixed_nh).add_(states_nh))
        return self.mlp_norm(self.down(self.activation(self.up(states_nh))).add_(states_nh))


class _PackedLayers(nn.Module):
    """A faster replacement for all layers of a model, which returns only each text's first state.

    The output has the shape ``[B, 1, H]``. Texts of equal length share one attention call, without padding.
    With ``has_padding``, all texts share one call under a mask, because on a GPU the many calls would cost
    more than the padding.
    """

    def __init__(self, model: Any, *, has_padding: bool) -> None:
        super().__init__()
        owner, parts = _FAMILIES[model.config.model_type]
        self._owner = model.base_model.get_submodule(owner)
        self._layers = [_Layer(*attrgetter(*parts.split())(layer)) for layer in self._owner.layer]
        self._num_heads: int = model.config.num_attention_heads
        self._lengths: Sequence[int] = ()
        self.has_padding = has_padding

    @contextlib.contextmanager
    def installed(self, lengths: Sequence[int]) -> Iterator[None]:
        """Temporarily replace the model's layers with this module, for a batch of the given lengths."""
        original_layers = self._owner.layer
        self._owner.layer = nn.ModuleList([self])
        self._lengths = lengths
        try:
            yield
        finally:
            self._owner.layer = original_layers

    def forward(self, states_bth: Tensor, *_: object, **__: object) -> Tensor:
        """Run the layers on embeddings that are padded on the right."""
        device = states_bth.device
        count, width, _size = states_bth.shape
        is_token_bt = torch.arange(width, device=device) < torch.tensor(self._lengths, device=device)[:, None]
        # Each group is (number of texts, tokens per text), and gets one attention call.
        groups = [(len(list(run)), length) for length, run in itertools.groupby(self._lengths)]
        if self.has_padding and len(groups) > 1:
            states_nh = states_bth.flatten(0, 1)
            groups = [(count, width)]
            mask = is_token_bt[:, None, None]
        else:
            states_nh = states_bth[is_token_bt]
            mask = None
        for layer in self._layers[:-1]:
            parts = [
                _split_groups(linear(states_nh), groups) for linear in (layer.query, layer.key, layer.value)
            ]
            mixed = [self._attention(group, mask) for group in zip(*parts, strict=True)]
            states_nh = layer.after_attention(states_nh, torch.cat(mixed))
        return self._run_last_layer(_split_groups(states_nh, groups), mask)[:, None]

    def _attention(self, parts_bth: Sequence[Tensor], mask: Tensor | None) -> Tensor:
        """Return the attention output ``[N, H]`` for the queries, keys and values of one group."""
        heads = (self._num_heads, -1)
        query, key, value = (torch.unflatten(part, 2, heads).transpose(1, 2) for part in parts_bth)
        mixed_batd = scaled_dot_product_attention(query, key, value, mask)
        return mixed_batd.transpose(1, 2).flatten(2).flatten(0, 1)

    def _run_last_layer(self, groups_bth: Sequence[Tensor], mask: Tensor | None) -> Tensor:
        """Run the last layer for the first token of each text, without computing keys and values.

        A score q · (Wₖ x) is (Wₖᵀ q) · x, and Σ p (Wᵥ x) is Wᵥ (Σ p x); the bias of the keys cancels in the
        softmax. DeepSeek-V2 absorbs its projections in the same way (arXiv 2405.04434, section 2.1.2).
        """
        layer = self._layers[-1]
        heads = (self._num_heads, -1)
        key_adh, value_adh = (torch.unflatten(linear.weight, 0, heads) for linear in (layer.key, layer.value))
        # Multiply the first token's query by the key weights, so that it can attend to the raw states.
        first_bh = torch.cat([group[:, 0] for group in groups_bth])
        query_bad = layer.query(first_bh).unflatten(1, heads)
        absorbed_bah = torch.einsum("bad,adh->bah", query_bad, key_adh)
        queries = torch.split(absorbed_bah, [len(group) for group in groups_bth])
        scale = query_bad.shape[2] ** -0.5
        means = [
            scaled_dot_product_attention(query[:, None], group[:, None], group[:, None], mask, scale=scale)
            for query, group in zip(queries, groups_bth, strict=True)
        ]
        # Apply the value weights once per text, to the weighted mean of its states.
        mixed_bad = torch.einsum("bah,adh->bad", torch.cat(means)[:, 0], value_adh)
        return layer.after_attention(first_bh, mixed_bad.flatten(1) + layer.value.bias)


def _split_groups(rows_nh: Tensor, groups: Sequence[tuple[int, int]]) -> list[Tensor]:
    """Split the token rows into views ``[B, T, H]``, one for each pair (B, T) in ``groups``."""
    parts = torch.split(rows_nh, [count * length for count, length in groups])
    return [torch.unflatten(part, 0, group) for part, group in zip(parts, groups, strict=True)]


def _load(folder: Path, where: str, new_head: bool) -> tuple[Any, Any]:
    """Load the tokenizer and the model, without running any code from the folder."""
    transformers.logging.disable_progress_bar()
    local_options = {"local_files_only": True, "trust_remote_code": False}
    head_options = {"num_labels": 1, "problem_type": "regression", "ignore_mismatched_sizes": True}
    try:
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(0)  # seeds the layers that a new head adds
            model, loading = transformers.AutoModelForSequenceClassification.from_pretrained(
                folder,
                dtype=torch.float32,
                output_loading_info=True,
                **local_options,
                **(head_options if new_head else {}),
            )
        tokenizer = transformers.AutoTokenizer.from_pretrained(folder, **local_options)
    except (OSError, ValueError, RuntimeError, safetensors.SafetensorError) as error:
        raise FormatError(
            "transformers cannot load this as a sequence classifier",
            where=where,
            got=str(error)[:300],
            fix="pass the complete folder of a model that does not need trust_remote_code",
        ) from error
    missing = sorted(name for name in loading["missing_keys"] if not (new_head and _HEAD.search(name)))
    if missing:
        raise InputError(
            "some of the model's weights are missing, so its scores would be random",
            where=where,
            expected="an encoder" if new_head else "a trained …ForSequenceClassification",
            got=f"no weights for {', '.join(missing[:4])}",
            fix="pass a trained classifier, or train one: tokenmill recipes learned-quality",
        )
    if len(tokenizer) <= len(tokenizer.all_special_ids):  # transformers makes an empty one without files
        raise InputError(
            "the model has no tokenizer", where=where, fix="copy its tokenizer.json into the model's folder"
        )
    for value in (*model.parameters(), *model.buffers()):
        value.data = value.data.clone()  # transformers memory-maps the files, which may be overwritten
    return tokenizer, model


def _max_positions(model: Any) -> int:
    """Return the maximum sequence length of a model.

    RoBERTa's positions start after the padding index, so it has fewer than its table has rows.
    """
    table = getattr(getattr(model.base_model, "embeddings", None), "position_embeddings", None)
    if isinstance(table, nn.Embedding):
        return table.num_embeddings - (0 if table.padding_idx is None else table.padding_idx + 1)
    return int(getattr(model.config, "n_positions", 1 << 30))


def _batches(lengths: Sequence[int], budget: int, min_fill: float) -> Iterator[list[int]]:
    """Yield batches of text indices, longest texts first.

    A batch has at most ``budget`` padded tokens, or else a single text. Every text in a batch is at least
    ``min_fill`` times as long as the longest.

    >>> list(_batches([2, 19, 8, 9, 8], 18, 0.8))
    [[1], [3, 2], [4], [0]]
    """
    order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
    start = 0
    while start < len(order):
        longest = lengths[order[start]]
        rows = order[start : start + max(budget // longest, 1)]
        rows = [row for row in rows if lengths[row] >= min_fill * longest]
        yield rows
        start += len(rows)


def _pad_batch(items: Sequence[Encoded], pad_id: int) -> dict[str, Tensor]:
    """Return the inputs of a batch, padded on the right so that no token changes its position."""
    width = max(len(item["input_ids"]) for item in items)
    fills = dict.fromkeys(items[0], 0) | {"input_ids": pad_id}
    return {
        key: torch.tensor([item[key] + [fill] * (width - len(item[key])) for item in items])
        for key, fill in fills.items()
    }
