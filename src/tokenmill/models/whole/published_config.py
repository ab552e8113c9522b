"""Derive a ``TransformerConfig`` from the ``config.json`` of any causal model of transformers.

Nothing here is specific to a model family. Instead, the model is run on the CPU with stand-in weights (see
``stand_ins``). These trial runs show:

- its blocks, and the parts that text does not reach
- the factor and the soft cap that it applies to its logits
- whether tokenmill's attention gives the same results as the model's own, also with packed texts
- otherwise, whether decoding from the model's own cache does
"""

import contextlib
import functools
import json
import logging
import math
import warnings
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from tokenmill import storage
from tokenmill.errors import ConfigError, FormatError, MissingExtraError, TokenmillError, VersionError
from tokenmill.kernels.attention import ScoreOptions, attention
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.whole.attention import PassAttention
from tokenmill.models.whole.kinds import TransformersModel
from tokenmill.models.whole.library import check_remote_allowed, import_transformers, is_known
from tokenmill.models.whole.published import build_published, digest_names, find_blocks, mask_watcher
from tokenmill.models.whole.stand_ins import (
    Observation,
    StandIns,
    fill_stand_ins,
    observing,
    on_cpu,
    random_ids,
    shorten_chunks,
)
from tokenmill.models.whole.trial import ModelTrial, are_close

MAX_CODE_BYTES = 2_000_000
"""The size limit of a model's remote code, since each of its checkpoints holds a copy."""
_ANOTHER_MODEL = (
    "use another model; to evaluate this one, serve it with another program and pass its endpoint"
)
_TRIAL_LEN = 12
_UNKNOWN_SEQ_LEN = 2048
_PADDING_UNIT = 16
"""Inference engines pad rows to multiples of this length, and the padding needs valid positions too."""
_PROBES = (1e-2, 1e6, -40.0, 40.0, -7.0, 7.0, -1.0, 1.0)
"""The values that are injected as the head's output.

The first reveals a factor on the logits, the second a soft cap, and the others confirm both.
"""
_log = logging.getLogger("tokenmill.models")


def describe_model(content: Mapping[str, Any], where: str) -> tuple[TransformerConfig, int]:
    """Return the config and the context length of a model that transformers is to run.

    Args:
        content: the model's ``config.json``.
        where: the URL of that file. Remote code is read from its folder.

    Raises:
        FormatError: transformers cannot build the model, or it is not a causal language model that tokenmill
            can train.
        ConfigError: the model needs remote code that is not allowed.
        MissingExtraError: transformers is not installed.
    """
    code = ""
    if isinstance(content.get("auto_map"), Mapping) and not is_known(content):
        check_remote_allowed(content, where)
        code = _read_code(where.rpartition("/")[0])
    unquantised_content = {key: value for key, value in content.items() if key != "quantization_config"}
    try:
        with _quietly(), torch.inference_mode(mode=False), torch.no_grad(), on_cpu():
            return _describe(json.dumps(unquantised_content), code)
    except (MissingExtraError, VersionError):
        raise
    except TokenmillError as error:
        fix = error.fix if isinstance(error, FormatError) else _ANOTHER_MODEL
        raise FormatError(error.what, where=where, expected=error.expected, got=error.got, fix=fix) from error
    except Exception as error:  # the code of any family runs here
        raise FormatError(
            f"transformers cannot run {content.get('model_type')} on token ids alone",
            where=where,
            got=f"{type(error).__name__}: {str(error).strip()[:300]}",
            fix="check that transformers loads this folder, and that the model generates text from text",
        ) from error


def _read_code(folder_url: str) -> str:
    names = sorted(name for name in storage.list_names(folder_url) if name.endswith(".py"))
    files = {name: storage.read_bytes(storage.join(folder_url, name)) for name in names}
    size = sum(map(len, files.values()))
    if not 0 < size <= MAX_CODE_BYTES:
        raise FormatError(
            "the remote code of a model is missing or too large",
            where=folder_url,
            expected=f"*.py files of up to {MAX_CODE_BYTES:,} bytes in all",
            got=f"{size:,} bytes",
            fix="hf download OWNER/NAME --local-dir FOLDER, and pass that folder",
        )
    return json.dumps({name: data.decode("utf-8-sig", errors="replace") for name, data in files.items()})


@contextlib.contextmanager
def _quietly() -> Iterator[None]:
    """Silence the logs and warnings of transformers during trials that the user did not ask for."""
    hf_logging = import_transformers().logging
    before = hf_logging.get_verbosity()
    hf_logging.set_verbosity(logging.CRITICAL)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        hf_logging.set_verbosity(before)


@functools.lru_cache(maxsize=8)  # a plan describes the same model several times
def _describe(text: str, code: str) -> tuple[TransformerConfig, int]:
    kind = TransformersModel(config=text, code=code, version=import_transformers().__version__)
    model = build_published(kind)
    head = model.get_output_embeddings()
    embedding_weight = getattr(model.get_input_embeddings(), "weight", None)
    if (
        not isinstance(head, nn.Linear)
        or not isinstance(embedding_weight, nn.Parameter)
        or len(embedding_weight) < head.out_features
    ):
        raise _unsupported(kind, "has no single table of token embeddings, or no linear output layer")
    is_tied = head.weight is embedding_weight
    # Run the model once on stand-in weights, and observe which modules and tensors it uses.
    fill_stand_ins(model)
    shorten_chunks(model)
    ids = random_ids(head.out_features, 1, _TRIAL_LEN)
    with observing(model) as seen:
        factor, soft_cap = _probe_head(kind, model, ids)
    kind = replace(kind, vocab_size=head.out_features, is_tied=is_tied, names=digest_names(model))
    kind = replace(kind, blocks=tuple(_find_lists(model, seen)))
    kind = replace(kind, unused=tuple(_find_unused(model, seen, kind, "")))
    if not (num_layers := len(find_blocks(model, kind))):
        raise _unsupported(kind, "has no list of blocks")
    seq_len, max_seq_len = _find_lengths(model, seen)
    config = TransformerConfig(
        vocab_size=head.out_features,
        hidden_size=head.in_features,
        num_layers=num_layers,
        # The sizes of attention are placeholders. `_with_attention` sets them if tokenmill's attention fits.
        num_heads=1,
        num_kv_heads=1,
        head_dim=2,
        intermediate_size=0,
        tied_embeddings=is_tied,
        logit_divisor=1 / factor,
        logit_soft_cap=soft_cap,
        learned_positions=max_seq_len,
        transformers=kind,
    )
    return _choose_decoding(config, kind, ids), seq_len


def _unsupported(kind: TransformersModel, reason: str) -> FormatError:
    return FormatError(f"the model {kind.model_type} {reason}", fix=_ANOTHER_MODEL)


def _probe_head(kind: TransformersModel, model: Any, ids: Tensor) -> tuple[float, float]:
    """Return the factor and the soft cap that a model applies to the output of its head."""
    head = model.get_output_embeddings()
    probes = torch.tensor(_PROBES)[torch.arange(head.out_features) % len(_PROBES)]
    with head.register_forward_hook(lambda _, inputs, output: probes.expand_as(output).clone()):
        logits = model(input_ids=ids, use_cache=False, return_dict=True).logits
    if logits.shape != (*ids.shape, head.out_features):
        raise _unsupported(
            kind, f"returns logits of shape {list(logits.shape)}, not one per row of its output layer"
        )
    # A soft cap hardly changes the small probe, and clamps the large probe to the cap.
    small_probe, large_probe = _PROBES[:2]
    small_logit, large_logit = logits[0, 0, :2].tolist()
    factor = small_logit / small_probe
    soft_cap = 0.0 if math.isclose(large_logit, factor * large_probe, rel_tol=1e-3) else large_logit
    if soft_cap:  # undo the cap's tanh, to get the exact factor
        factor = math.atanh(small_logit / soft_cap) * soft_cap / small_probe
    # Seven digits give back the number of the config, which float32 has rounded.
    factor = 1.0 if math.isclose(factor, 1, rel_tol=1e-6) else float(f"{factor:.7g}")
    expected = soft_cap * (factor * probes / soft_cap).tanh() if soft_cap else factor * probes
    if factor <= 0 or not torch.allclose(logits.float(), expected.expand_as(logits), rtol=1e-5):
        raise _unsupported(kind, "transforms its logits by more than a scale factor and a soft cap")
    return factor, soft_cap


def _find_lists(module: nn.Module, seen: Observation, path: str = "") -> Iterator[str]:
    """Yield the paths of the outermost ``ModuleList``s whose members were called, except embeddings."""
    members = module if isinstance(module, nn.ModuleList) else ()
    if any(member in seen.outputs and not isinstance(member, nn.Embedding) for member in members):
        yield path
        return
    for name, child in module.named_children():
        yield from _find_lists(child, seen, f"{path}.{name}".lstrip("."))


def _find_unused(module: nn.Module, seen: Observation, kind: TransformersModel, path: str) -> Iterator[str]:
    """Yield the paths of the largest submodules none of whose parameters were read in the trial.

    Blocks that were called are not searched, since what a block reads may depend on the text.
    """
    if path.rpartition(".")[0] in kind.blocks and module in seen.outputs:
        return
    parameters = list(module.parameters())
    is_used = module in seen.outputs or any(parameter in seen.readers for parameter in parameters)
    if parameters and not is_used:
        yield path
        return
    for name, child in module.named_children():
        yield from _find_unused(child, seen, kind, f"{path}.{name}".lstrip("."))


def _find_lengths(model: Any, seen: Observation) -> tuple[int, int]:
    """Return a model's context length, and the hard limit on a sequence's length, or 0 for no limit."""
    text_config = model.config.get_text_config(decoder=True)
    names = ("max_position_embeddings", "max_seq_len", "max_target_positions", "context_length")
    lengths = [getattr(text_config, name, None) for name in names]
    stated_length = next((length for length in lengths if isinstance(length, int) and length > 0), 0)
    rope = getattr(text_config, "rope_parameters", None) or {}
    limit = _find_rope_limit(rope, stated_length)
    # A table of learned positions is also a limit. It has as many rows as positions, or up to two more.
    for value in seen.readers:
        is_table = value.dim() == 2 and 0 <= len(value) - stated_length <= 2 and not rope
        # GPT-J copies its buffer of positions before it looks rows up.
        is_indexed = value in seen.indexed or not isinstance(value, nn.Parameter)
        if is_table and is_indexed and value is not model.get_input_embeddings().weight:
            limit = stated_length - stated_length % _PADDING_UNIT
    return limit or stated_length or _UNKNOWN_SEQ_LEN, limit


def _find_rope_limit(rope: Mapping[str, Any], stated_length: int) -> int:
    """Return the sequence length beyond which LongRoPE or dynamic RoPE changes, or 0 for other RoPE.

    Beyond that length RoPE changes for all positions of a batch, so a text would depend on the other texts.
    """
    limits = []
    nested_options = [value for value in rope.values() if isinstance(value, Mapping)]
    for options in (rope, *nested_options):
        rope_type = options.get("rope_type")
        if rope_type == "longrope" and options.get("short_factor") != options.get("long_factor"):
            limits.append(int(options.get("original_max_position_embeddings", stated_length)))
        elif rope_type == "dynamic":
            limits.append(stated_length)
    return min(limits, default=0)


def _start_trial(config: TransformerConfig) -> ModelTrial:
    trial = ModelTrial(config, _TRIAL_LEN)
    trial.skip_repeats()
    return trial


def _choose_decoding(config: TransformerConfig, kind: TransformersModel, ids: Tensor) -> TransformerConfig:
    """Return the config with the fastest way to decode that gives the same results as the model itself.

    The choices are tokenmill's attention, then the model's own cache, and else reading the whole sequence
    again.
    """
    reference = _start_trial(config)
    reference.check_causal()
    reference.check_blocks()
    reference.check_backward()
    try:
        with_attention = _with_attention(replace(config, transformers=replace(kind, attention=True)), ids)
        trial = _start_trial(with_attention)
        if are_close(trial.run(ids), reference.run(ids)):
            trial.check_packing()
            return with_attention
        _log.info("%s keeps its own attention: tokenmill's gives different results", kind.model_type)
    except Exception as error:  # model families reject another attention in many ways
        _log.info("%s keeps its own attention: %s: %s", kind.model_type, type(error).__name__, error)
    for cache_mode in ("counts", "takes_positions"):
        with_cache = replace(config, transformers=replace(kind, cache=cache_mode))
        try:
            trial = _start_trial(with_cache)
            trial.check_state(_find_padding_id(reference.module, config.vocab_size))
            state: dict[str, Any] = {}
            trial.run(ids, state=state)
            if state["cache"].arguments:  # some families return no cache, and read the whole sequence again
                return with_cache
        except TokenmillError as error:
            _log.info(
                "%s cannot decode from its cache in the mode %r: %s", kind.model_type, cache_mode, error
            )
    return config


def _find_padding_id(module: Any, vocab_size: int) -> int | None:
    padding_id = getattr(module.published.config.get_text_config(), "pad_token_id", None)
    return padding_id if isinstance(padding_id, int) and 0 <= padding_id < vocab_size else None


def _with_attention(config: TransformerConfig, ids: Tensor) -> TransformerConfig:
    """Return the config with the window, heads and options that the model's attention calls use."""
    windows: set[int] = set()  # the window of each mask that the model builds, or 0 for no window
    used_windows: set[int] = set()
    # The number of heads, the number of KV heads, the head size and the options of each attention call.
    calls: list[tuple[int, int, int, ScoreOptions]] = []

    def watch_mask(allows: Callable[..., Any], window: int) -> None:
        _check_mask(allows, window, ids.shape[1])
        windows.add(window)

    def attend(query: Tensor, key: Tensor, value: Tensor, options: ScoreOptions | None = None) -> Tensor:
        calls.append((query.shape[1], key.shape[1], key.shape[3], options or ScoreOptions()))
        return attention(query, key, value, None, options)

    def attend_window(*arguments: Any, **options: Any) -> Tensor:
        used_windows.add(max(windows))
        return attend(*arguments, **options)

    token = mask_watcher.set(watch_mask)
    try:
        ModelTrial(config, _TRIAL_LEN).run(ids, attend=PassAttention((attend, attend_window)))
    finally:
        mask_watcher.reset(token)
    if not calls or len(windows - {0}) > 1:
        raise ConfigError("the model does not use transformers' attention interface, or has several windows")
    # Take the sizes of the call with the most key values per token.
    num_heads, num_kv_heads, head_dim, _ = max(calls, key=lambda call: call[1] * call[2])
    return replace(
        config,
        num_heads=num_heads,
        num_kv_heads=num_kv_heads,
        head_dim=head_dim + head_dim % 2,
        sliding_window=max(used_windows, default=0),
        attention_soft_cap=float(max(options.soft_cap for *_, options in calls)),
        attention_sinks=any(options.sinks is not None for *_, options in calls),
    )


def _check_mask(allows: Callable[..., Any], window: int, length: int) -> None:
    """Raise NotImplementedError unless a mask function is causal within its window.

    The positions that are checked include some beyond the length of the trial's text.
    """
    zero = torch.zeros((), dtype=torch.int64)
    # Try the first and last query against the next, same and previous key. With a window, also try later
    # queries, and the keys at the window's edge.
    query_positions = [0, length - 1]
    key_distances = [-1, 0, 1]
    if window:
        query_positions += [window + 1, window * 3 // 2, 5 * window]
        key_distances += [window - 1, window]
    pairs = torch.cartesian_prod(torch.tensor(query_positions), torch.tensor(key_distances))
    queries, distances = pairs.unbind(1)
    keys = queries - distances
    is_valid = (keys >= 0) & ((keys < length) | bool(window))
    with StandIns():
        is_allowed = allows(zero, zero, queries[is_valid], keys[is_valid])
    expected = (distances >= 0) & ((distances < window) | (not window))
    if not torch.equal(is_allowed, expected[is_valid]):
        raise NotImplementedError("a mask that is neither causal nor a sliding window")
