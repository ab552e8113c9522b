"""Write LoRA adapters in PEFT's format after training, and merge them into a model.

The training loop and the adapter export call the writing half. ``run_merge`` is the job that merges. An
adapter has two files::

    adapter_config.json
    adapter_model.safetensors    base_model.model.MODULE.lora_A.weight and ….lora_B.weight

In this module, "ours" refers to tokenmill's tensor names and "theirs" to those of transformers and PEFT. The
*factors* are the LoRA matrices A and B. Special cases:

* A trained embedding or output layer is stored whole, as ``base_model.model.MODULE.weight``.
* If one of their modules fuses several of our layers (``qkv_proj``), our adapters for those layers
  become one adapter of a higher rank.
* An adapter for the decoder of a multimodal model uses that model's names,
  ``model.language_model.layers.N``.
* Routers and routed experts are PEFT's ``target_parameters``; see ``adapter_experts``.
* Of Gemma 4's per-layer embeddings, only the rows of new tokens are stored, as PEFT's trainable tokens.

``tools.compare.alignment`` checks both writing and merging against PEFT.
"""

import functools
import logging
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from tokenmill import storage
from tokenmill.alignment.adapter_base import check_base
from tokenmill.alignment.adapter_embeddings import EMBED, HEAD, EmbeddingChanges, resize_table
from tokenmill.alignment.adapter_experts import (
    PREFIX,
    Factors,
    is_routed,
    is_router,
    name_in_memory,
    stack_factors,
    take_expert_factors,
)
from tokenmill.alignment.configs import LoraConfig
from tokenmill.alignment.lora import adaptable_layers
from tokenmill.alignment.lora_experts import list_expert_matrices
from tokenmill.alignment.lora_targets import is_adapted, is_quantized, name_layer
from tokenmill.alignment.new_tokens import (
    TOKENS_NAME,
    choose_tokenizer,
    with_tokens_of_adapter,
)
from tokenmill.alignment.prepare import write_tokenizer
from tokenmill.alignment.stages import UNRECORDED, describe_merge
from tokenmill.alignment.target_modules import check_targets, find_targets
from tokenmill.alignment.weights import write_weights
from tokenmill.config.values import added, unknown
from tokenmill.errors import ConfigError, FormatError, InputError
from tokenmill.executors.references.adapter_names import TUNING_NAME
from tokenmill.kernels.packed_products import pack, unpacked
from tokenmill.models.carried import list_optional_parts
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.checkpoint.tensor_files import Box, Checkpoint
from tokenmill.models.huggingface.convert import (
    MULTIMODAL_KEY,
    assemble_parameters,
    fold_mup_factors,
    join_parameters,
    shapes_of,
)
from tokenmill.models.huggingface.families import tensor_table
from tokenmill.models.huggingface.tensor_names import TensorPart
from tokenmill.models.huggingface.variants import find_encoder, is_left_out, multimodal_name, text_only_name
from tokenmill.models.layers.protocol import load_with_torch
from tokenmill.models.lora_factors import add_product, find_factor_names
from tokenmill.models.mtp_weights import without_mtp
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import Tuning
from tokenmill.models.whole.encoders import with_encoders
from tokenmill.parallel.collectives import alone
from tokenmill.run_folder.files.checkpoint_index import NEW_TOKENS_KEY, ORIGIN_KEY, TUNING_KEY, State
from tokenmill.run_folder.jobs.job import Piece, Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.tokens.chat.defaults import PromptDefaults
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.new_tokens import ADD_TOKENS_FIX
from tokenmill.tokens.special import PIECES_NAME, TOKENIZER_NAME, parse_companion
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.training.checkpointing.masters import exact_name
from tokenmill.training.checkpointing.pretrained_config import CHANGE_KEY
from tokenmill.training.checkpointing.saving import adopt_checkpoint

_log = logging.getLogger("tokenmill.alignment")

CONFIG_NAME = "adapter_config.json"
WEIGHTS_NAME = "adapter_model.safetensors"
_WRAPPED = re.compile(r"\.(?:modules_to_save|(?:token_adapter\.)?base_layer)(?=\.(?:weight|bias)$)")
"""The part of a key that comes from one of PEFT's wrappers around a saved module."""
_PER_LAYER = "embed.per_layer.embed.weight"
_PER_LAYER_MODULE = "embed_tokens_per_layer"
_PER_LAYER_ROWS = f"model.{_PER_LAYER_MODULE}.token_adapter.trainable_tokens_delta"
_VARIANTS = (
    "use_dora",
    "use_qalora",
    "use_bdlora",
    "layer_replication",
    "alora_invocation_tokens",
    "arrow_config",
    "kasa_config",
)
"""PEFT options that turn on a variant of LoRA which cannot be merged here."""
_PLAIN_INITIALIZATIONS = ("true", "false", "none", "gaussian", "eva", "orthogonal", "mica", "nora")
"""Values of PEFT's ``init_lora_weights`` that are known to leave the base model unchanged, in lower case."""
_PICKLED_WEIGHTS_NAME = "adapter_model.bin"


def _list_matrices(config: TransformerConfig, *, has_experts: bool) -> dict[str, tuple[int, ...]]:
    """Return the shape of each matrix that can take an adapter, by name.

    ``has_experts`` is the option ``lora.experts``.
    """
    with torch.device("meta"):
        model = Transformer(config)
    names = [f"{name}.weight" for name in adaptable_layers(model)]
    if has_experts:
        names += list_expert_matrices(model)
    return {name: tuple(model.get_parameter(name).shape) for name in names}


def check_layers(config: TransformerConfig, lora: LoraConfig) -> tuple[str, ...]:
    """Check before training that the adapter can be written afterwards, and return any warnings.

    Raises:
        ConfigError: the model lacks a layer that ``lora`` names, or has none that can take an adapter.
        FormatError: the model is of no family that PEFT knows.
    """
    if lora.experts:
        _check_has_experts(config)
    matrices = _list_matrices(config, has_experts=lora.experts)
    known = set(map(name_layer, matrices))
    for name in set(lora.layers) - known:
        if name in map(name_layer, _list_matrices(config, has_experts=True)):
            what = f"in this model, the layer {name} belongs to the mixture of experts"
            raise ConfigError(what, where="lora.layers", fix="add --lora-experts")
        raise unknown("layer", name, known, "lora.layers")
    if not known and config.whole is not None:
        what = f"{config.whole.title} has no plain linear layer in its blocks that could take an adapter"
        raise ConfigError(what, where="lora", fix="--set jobs.JOB.config.lora=null")
    tensor_table(config)
    warnings = []
    adapted = {name for name, shape in matrices.items() if is_adapted(name, len(shape), lora.layers)}
    if lora.target_modules:
        warnings = check_targets(config, lora)
        adapted = set(find_targets(config, lora))
    mixer = config.recurrent or config.attention_mixer
    warnings += [
        f"PEFT cannot load an adapter on the layer {name} ({published}) of {mixer.title}, but merge-adapter "
        f"can. To use the adapter in PEFT, train with lora.layers=[{', '.join(mixer.lora_layers)}]"
        for name, published in mixer.refused_by_peft.items()
        if name in map(name_layer, adapted)
    ]
    if not lora.experts:
        shapes = shapes_of(config)
        warnings += _warn_of_frozen_experts(config, sum(math.prod(shapes[name]) for name in adapted))
    return tuple(warnings)


def _check_has_experts(config: TransformerConfig) -> None:
    """Raise ConfigError unless the model has routed experts that can take adapters."""
    if config.whole is not None:
        what = f"routed experts get adapters only in tokenmill's own families, not in {config.whole.title}"
    elif not any(map(config.has_experts, range(config.num_layers))):
        what = "the model has no routed experts that could take adapters"
    else:
        return
    raise ConfigError(what, where="lora.experts", fix="use --lora or --qlora without --lora-experts")


def _warn_of_frozen_experts(config: TransformerConfig, num_adapted: int) -> list[str]:
    """Return a warning with the share of the weights that have adapters, if the model has routed experts."""
    if config.is_whole:
        has_experts = any(len(shape) == 3 and "experts" in name for name, shape in shapes_of(config).items())
        advice = "They can get adapters only in tokenmill's own families"
    else:
        has_experts = any(map(config.has_experts, range(config.num_layers)))
        advice = "Add --lora-experts to include them"
    if not has_experts:
        return []
    percent = 100 * num_adapted / config.num_parameters
    return [
        f"LoRA adapts {percent:.3g} % of the model's weights. The routed experts get no adapters, and QLoRA "
        f"does not quantize them. {advice}"
    ]


def write_adapter(
    task: Task,
    config: TransformerConfig,
    ours: Mapping[str, Tensor],
    lora: LoraConfig,
    *,
    is_multimodal: bool = False,
    base: Checkpoint | None = None,
) -> None:
    """Build the adapter's files and write them to the job's ``adapter`` output."""
    files = build_adapter(config, ours, lora, is_multimodal=is_multimodal, base=base)
    if is_multimodal:
        task.log.info("the adapter is for the multimodal model: load it with AutoModelForImageTextToText")
    if base is not None and list_optional_parts(base.state):
        parts = " and ".join(list_optional_parts(base.state))
        task.log.info("the adapter leaves out %s, which a merge takes from the base model", parts)
    if TOKENS_NAME in files:
        message = "the adapter has new tokens: in PEFT, call resize_token_embeddings(%d) on the model"
        task.log.info(message, config.vocab_size)
    for name, data in files.items():
        url = storage.join(task.progress_url, "adapter", name)  # PEFT needs exactly these file names
        storage.write_atomic(url, data)
        task.adopt(url, f"adapter/{name}")


def build_adapter(
    config: TransformerConfig,
    ours: Mapping[str, Tensor],
    lora: LoraConfig,
    *,
    is_multimodal: bool,
    base: Checkpoint | None,
) -> dict[str, bytes]:
    """Return the contents of an adapter's files in PEFT's format, by file name.

    Args:
        config: the model's architecture.
        ours: the unsharded LoRA factors and fully trained modules, under tokenmill's names.
        lora: the LoRA options used in training.
        is_multimodal: write the adapter for the multimodal model that the decoder was imported from.
        base: the checkpoint that training started from. The adapter records its origin and new tokens.
    """
    tensors, ranks = {}, {}
    parameters = []
    rename = multimodal_name if is_multimodal else str
    for parameter, text_only, factor_b, factor_a in [
        *_their_factors(config, ours),
        *stack_factors(config, ours),
    ]:
        module = rename(text_only)
        tensors[f"{PREFIX}{module}.lora_A.weight"] = factor_a
        tensors[f"{PREFIX}{module}.lora_B.weight"] = factor_b.contiguous()
        if parameter:
            parameters.append(rename(parameter))
        else:
            ranks[module] = len(factor_a)
    is_transposed = any(parts[0].is_transposed for parts in tensor_table(config).values())
    # PEFT matches ``target_modules`` by the last part of a name, so use full names where that is ambiguous.
    # Experts and encoders reuse the names of other modules, and GPT-2 has two modules called c_proj.
    needs_full_names = config.experts is not None or config.is_whole or is_multimodal or is_transposed
    # A last part would also stand for the modules of that name in the blocks that have no adapter.
    endings = tuple(f".{name.rpartition('.')[2]}.weight" for name in ranks)
    needs_full_names |= sum(name.endswith(endings) for name in tensor_table(config)) > len(ranks)
    higher_ranks = {module: rank for module, rank in ranks.items() if rank != lora.rank}
    options: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": lora.rank,
        "lora_alpha": lora.alpha,
        "target_modules": sorted(ranks if needs_full_names else {name.rpartition(".")[2] for name in ranks}),
        "rank_pattern": higher_ranks,
        "alpha_pattern": {module: lora.alpha * rank / lora.rank for module, rank in higher_ranks.items()},
    }
    if parameters:
        options["target_parameters"] = sorted(parameters)
    if lora.dropout:
        options["lora_dropout"] = lora.dropout
    if is_transposed:
        options["fan_in_fan_out"] = True
    saved, saved_options = _their_embeddings(config, ours, lora, base)
    for name, value in saved.items():
        tensors[PREFIX + (multimodal_name(name) if is_multimodal else name)] = value
    options |= saved_options | _name_base(base)
    weights = safetensors.torch.save(tensors, metadata={"format": "pt"})
    files = {WEIGHTS_NAME: weights, CONFIG_NAME: storage.dump_json(options, indent=2)}
    if base is not None and NEW_TOKENS_KEY in base.state.extra:
        files[TOKENS_NAME] = storage.dump_json(base.state.extra[NEW_TOKENS_KEY], indent=2)
    return files


def write_tuning(task: Task, tuning: Mapping[str, Any]) -> None:
    """Write the record of the adapter's fine-tuning history to the job's ``adapter`` output."""
    url = storage.join(task.progress_url, "adapter", TUNING_NAME)
    storage.write_atomic(url, storage.dump_json(tuning, indent=2))
    task.adopt(url, f"adapter/{TUNING_NAME}")


def read_adapter_tuning(url: str) -> dict[str, Any]:
    """Read the history record that ``write_tuning`` wrote.

    Raises:
        FormatError: the file is damaged.
    """
    return parse_companion(TUNING_NAME, storage.read_bytes(url), url)


def _name_base(base: Checkpoint | None) -> dict[str, str]:
    """Return the PEFT options that name the base model and its revision.

    The result is empty unless ``base`` records the imported model that it came from.
    """
    origin = base.state.extra.get(ORIGIN_KEY, {}) if base else {}
    keys = {"name": "base_model_name_or_path", "revision": "revision"}
    return {theirs: origin[ours] for ours, theirs in keys.items() if ours in origin}


def _their_embeddings(
    config: TransformerConfig, ours: Mapping[str, Tensor], lora: LoraConfig, base: Checkpoint | None
) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return the adapter's embedding and output tensors, and the PEFT options that declare them."""
    tensors = {}
    options: dict[str, Any] = {}
    for name in lora.saved_weights(is_tied=config.tied_embeddings):
        key = _saved_keys(config)[name].removeprefix(PREFIX)
        tensors[key] = ours[EMBED if config.tied_embeddings else name].clone()
        options.setdefault("modules_to_save", []).append(key.split(".")[-2])
        if name == HEAD:  # PEFT replaces the whole module, so it also needs the bias, which was not trained
            for bias, bias_key in _find_head_bias(config).items():
                value = ours[bias] if base is None else base.read(exact_name(base, f"model.{bias}"))
                tensors[bias_key.removeprefix(PREFIX)] = value.clone()
    if lora.modules_to_save and config.tied_embeddings:
        options["ensure_weight_tying"] = True
    if base is not None and config.per_layer_size and NEW_TOKENS_KEY in base.state.extra:
        ids = [token["id"] for token in base.state.extra[NEW_TOKENS_KEY]]
        shape = (1, config.num_layers * config.per_layer_size)
        rows = [base.read(f"model.{_PER_LAYER}", offset=(row, 0), shape=shape) for row in ids]
        tensors[_PER_LAYER_ROWS] = torch.cat(rows)
        options["trainable_token_indices"] = {_PER_LAYER_MODULE: ids}
    return tensors, options


def _saved_keys(config: TransformerConfig) -> dict[str, str]:
    """Return the PEFT keys of the embedding and the output layer, by tokenmill's names for them."""
    embedding = next(iter(tensor_table(config)))
    if config.is_whole:
        paths = load_with_torch("whole.tensors").list_paths(replace(config, tied_embeddings=False))
        return {EMBED: PREFIX + embedding, HEAD: PREFIX + paths[HEAD][0]}
    # PEFT uses the module's name, which is lm_head even if the weight files use another name (GPT-NeoX).
    return {EMBED: PREFIX + embedding, HEAD: f"{PREFIX}lm_head.weight"}


def _find_head_bias(config: TransformerConfig) -> dict[str, str]:
    """Return the PEFT key of the output layer's bias, by tokenmill's name for the bias.

    The result is empty if the layer has no bias.
    """
    if not config.is_whole:
        return {}
    key = _saved_keys(config)[HEAD].removesuffix("weight") + "bias"
    paths = load_with_torch("whole.tensors").list_paths(config)
    return {name: key for name, their_paths in paths.items() if key.removeprefix(PREFIX) in their_paths}


def _factor_table(config: TransformerConfig) -> dict[str, tuple[TensorPart, ...]]:
    """Return ``tensor_table`` for the B factors, which are [outputs, rank] even for transposed weights.

    The routed experts are left to ``adapter_experts``.
    """
    return {
        name: tuple(replace(part, is_transposed=False) for part in parts)
        for name, parts in tensor_table(config).items()
        if not is_routed(config, parts[0])
    }


def _their_factors(
    config: TransformerConfig, ours: Mapping[str, Tensor]
) -> Iterator[tuple[str, str, Tensor, Tensor]]:
    """Yield PEFT's parameter name, module name, B and A for each adapted module of transformers.

    The parameter name is empty except for a router, which in transformers is not a linear layer.
    """
    shapes = shapes_of(config)
    for theirs, parts in _factor_table(config).items():
        names = {part.name: find_factor_names(part.name, ours) for part in parts}
        factors_a = [ours[pair[1]] for pair in names.values() if pair]
        if not factors_a:
            continue
        # To fuse several layers, stack their A factors and put their B factors on a block diagonal. A layer
        # without an adapter contributes a B of rank 0.
        factors_b = {
            name: ours[pair[0]] if pair else factors_a[0].new_zeros(shapes[name][0], 0)
            for name, pair in names.items()
        }
        diagonal = torch.block_diag(*factors_b.values())  # type: ignore[no-untyped-call]  # torch's
        num_rows = [len(factor) for factor in factors_b.values()]
        padded_b = dict(zip(factors_b, torch.split(diagonal, num_rows), strict=True))
        factor_b = join_parameters(parts, fold_mup_factors(config, padded_b.__getitem__))
        parameter = name_in_memory(theirs) if is_router(config, parts[0]) else ""
        yield parameter, (parameter or theirs).removesuffix(".weight"), factor_b, torch.cat(factors_a)


def read_adapter(pieces: Sequence[Piece], config: TransformerConfig) -> Factors:
    """Read an adapter's LoRA factors for the linear layers, routers and routed experts of a model.

    ``read_saved`` reads the layers that the adapter replaces as a whole.

    Raises:
        InputError: a file is missing.
        FormatError: the adapter is damaged, is not plain LoRA, or was made for another model.
    """
    options, tensors, where = _open(pieces, config)
    # Remove the tensors that other functions handle. Any tensor left at the end does not fit the model.
    for key in (_saved_keys(config) | _find_head_bias(config)).values():
        tensors.pop(key, None)
    embedding_keys = _find_changes(options, tensors, where, config).list_keys()
    for key in embedding_keys:
        del tensors[key]
    if config.per_layer_size:
        tensors.pop(PREFIX + _PER_LAYER_ROWS, None)
    if not config.is_whole:  # ``_check_encoders`` finds those of these tensors that matter
        tensors = {key: value for key, value in tensors.items() if not is_left_out(key.removeprefix(PREFIX))}
    shapes = shapes_of(config)
    factors = take_expert_factors(config, shapes, tensors, functools.partial(_scale, options))
    mup_factor = fold_mup_factors(config, lambda _: torch.ones((), dtype=torch.float64))
    for theirs, parts in _factor_table(config).items():
        module = target = theirs.removesuffix(".weight")
        if is_router(config, parts[0]):
            module, target = _name_router(module, options, tensors)
        keys = [f"{PREFIX}{module}.lora_{side}.weight" for side in "AB"]
        has_factors = all(key in tensors for key in keys)
        if not has_factors or tensors[keys[0]].shape[1:] != shapes[parts[0].name][1:]:
            continue
        factor_a, factor_b = (tensors.pop(key).double() for key in keys)
        # Split the B factor of a fused module into one for each of our layers. They share the A factor.
        b_shapes = {part.name: (shapes[part.name][0], len(factor_a)) for part in parts}
        scaled_b = {theirs: factor_b * _scale(options, target, len(factor_a))}
        for name, layer_b in assemble_parameters(
            {theirs: parts}, b_shapes, scaled_b.__getitem__, where=where
        ):
            factors[name] = layer_b / mup_factor(name), factor_a
    if tensors or not (factors or embedding_keys):
        raise FormatError(
            "the adapter has tensors that do not fit the model",
            where=where,
            expected="lora_A and lora_B tensors for the model's linear layers and experts",
            got=", ".join(f"{name} {list(tensors[name].shape)}" for name in sorted(tensors)[:2]) or "none",
            fix="pass the model that the adapter was trained on, or merge with PEFT's merge_and_unload()",
        )
    return factors


def _name_router(stored: str, options: Mapping[str, Any], tensors: Mapping[str, Tensor]) -> tuple[str, str]:
    """Return a router's module in an adapter, and the name that the adapter's ``alpha_pattern`` must match.

    ``stored`` is the module's name in the weight files, which transformers 4 also used in memory.
    """
    module = stored if f"{PREFIX}{stored}.lora_A.weight" in tensors else name_in_memory(stored)
    endings = tuple(f".{target}" for target in options.get("target_parameters") or ())
    is_parameter = any(f".{name}.weight".endswith(endings) for name in (module, multimodal_name(module)))
    return module, f"{module}.weight" if is_parameter else module


def read_saved(pieces: Sequence[Piece], config: TransformerConfig) -> dict[str, Tensor]:
    """Return the embedding and the output layer by tokenmill's names, if the adapter replaces them.

    Raises the same errors as ``read_adapter``.
    """
    _, tensors, where = _open(pieces, config)
    keys = _saved_keys(config) | _find_head_bias(config)
    saved = {name: tensors[key] for name, key in keys.items() if key in tensors}
    for name, value in saved.items():
        shape = [config.vocab_size, config.hidden_size] if name in (EMBED, HEAD) else [config.vocab_size]
        if list(value.shape) != shape:
            fix = "pass the model that the adapter was trained on, or merge with PEFT's merge_and_unload()"
            if len(value) > config.vocab_size:
                fix += f"; save the adapter's tokenizer into the adapter's folder; {ADD_TOKENS_FIX}"
            raise FormatError(
                f"the adapter's {name} does not fit the model",
                where=where,
                expected=str(shape),
                got=str(list(value.shape)),
                fix=fix,
            )
    return saved


def _find_changes(
    options: Mapping[str, Any], tensors: Mapping[str, Tensor], where: str, config: TransformerConfig
) -> EmbeddingChanges:
    modules = {name: key.removesuffix(".weight") for name, key in _saved_keys(config).items()}
    return EmbeddingChanges(options=options, tensors=tensors, modules=modules, where=where)


def _count_rows(changes: EmbeddingChanges, vocab_size: int, adapter_tokenizer: Tokenizer | None) -> int:
    """Return the vocabulary size that the adapter was trained with.

    The model's ``vocab_size`` is kept if the adapter has no tokenizer, since only that tokenizer can say
    which tokens the new rows belong to.
    """
    if adapter_tokenizer is None:
        return vocab_size
    for module in changes.modules.values():
        if (table := changes.tensors.get(f"{module}.weight")) is not None:
            return len(table) if len(table) >= adapter_tokenizer.vocab_size else vocab_size
    return max(vocab_size, adapter_tokenizer.vocab_size) if changes.list_keys() else vocab_size


def _read_tables(
    pieces: Sequence[Piece], source: Checkpoint, adapter_tokenizer: Tokenizer | None
) -> tuple[dict[str, Tensor], TransformerConfig]:
    """Return the changed tensors that have one row per token, and the merged model's config.

    An adapter can change the config's vocabulary size, and can untie the embeddings.
    """
    base_config = TransformerConfig(**source.state.model)
    changes = _find_changes(*_open(pieces, base_config), base_config)
    merged_config = replace(
        base_config, vocab_size=_count_rows(changes, base_config.vocab_size, adapter_tokenizer)
    )
    saved = read_saved(pieces, merged_config)
    if not saved and not changes.list_keys():
        return {}, merged_config
    is_tied = merged_config.tied_embeddings
    mup_factor = fold_mup_factors(merged_config, lambda _: torch.ones(()))

    def read(name: str) -> Tensor:
        return resize_table(source.read(exact_name(source, f"model.{name}")), merged_config.vocab_size)

    def scale(name: str, module: str, rank: int) -> float:
        return _scale(changes.options, module.removeprefix(PREFIX), rank) / float(mup_factor(name))

    old_shapes = shapes_of(base_config)
    resized = {name for name, shape in shapes_of(merged_config).items() if shape != old_shapes[name]}
    tables = {name: read(name) for name in sorted(resized - {EMBED, HEAD})} | saved
    # Start each of the two layers from the adapter's saved copy, else from the saved copy of the layer that
    # it is tied to, else from the base model. Then apply the trainable tokens and the low-rank change.
    for name, other in ((EMBED, HEAD), (HEAD, EMBED)):
        is_shared = changes.options.get("ensure_weight_tying") or not changes.is_copied(other)
        if name in saved:
            table = saved[name]
        elif is_tied and is_shared and other in saved:
            table = saved[other]
        else:
            table = read(EMBED if is_tied else name)
        tables[name] = changes.apply(name, table, functools.partial(scale, name), is_tied=is_tied)
    # The embedding and the output layer stay tied only if they are still equal.
    if is_tied and torch.equal(tables[EMBED], tables[HEAD]):
        del tables[HEAD]
    return tables, replace(merged_config, tied_embeddings=HEAD not in tables)


def _read_per_layer(pieces: Sequence[Piece], source: Checkpoint, vocab_size: int) -> dict[str, Tensor]:
    """Return Gemma 4's per-layer embeddings with the rows that an adapter replaces.

    The result is keyed by tokenmill's tensor name. It is empty if the adapter replaces no rows.
    """
    options, tensors, where = _open(pieces, TransformerConfig(**source.state.model))
    if (rows := tensors.get(PREFIX + _PER_LAYER_ROWS)) is None:
        return {}
    table = resize_table(source.read(exact_name(source, f"model.{_PER_LAYER}")), vocab_size)
    try:
        ids = torch.tensor(options["trainable_token_indices"][_PER_LAYER_MODULE])
        return {_PER_LAYER: table.index_copy(0, ids, rows.to(table.dtype))}
    except (LookupError, TypeError, RuntimeError) as error:
        raise FormatError(
            "the adapter's per-layer embeddings do not fit the model",
            where=where,
            got=repr(error),
            fix="pass the model that the adapter was trained on",
        ) from error


def find_files(pieces: Sequence[Piece]) -> dict[str, str]:
    """Return the URL of each of an adapter's files, by file name.

    If a name occurs twice, the shortest URL wins. A trainer's output folder has ``checkpoint-N`` subfolders
    with the same file names as the top folder.
    """
    return {piece.url.rpartition("/")[2]: piece.url for piece in sorted(pieces, key=lambda p: -len(p.url))}


def _open(
    pieces: Sequence[Piece], config: TransformerConfig
) -> tuple[dict[str, Any], dict[str, Tensor], str]:
    """Read an adapter, and return its PEFT options, its tensors and the URL of its weights file.

    The tensors' keys are normalized to the module names of the model.
    """
    urls = find_files(pieces)
    if WEIGHTS_NAME not in urls and _PICKLED_WEIGHTS_NAME in urls:
        raise FormatError(
            "the adapter's weights are a pickle file, which tokenmill does not load",
            where=urls[_PICKLED_WEIGHTS_NAME],
            expected=WEIGHTS_NAME,
            fix="load the adapter in PEFT, and save it with save_pretrained(FOLDER, safe_serialization=True)",
        )
    if CONFIG_NAME not in urls or WEIGHTS_NAME not in urls:
        raise InputError(
            "this folder holds no LoRA adapter",
            where="input adapter",
            expected=f"{CONFIG_NAME} and {WEIGHTS_NAME}",
            got=", ".join(sorted(urls)[:8]) or "no files",
        )
    options = parse_companion(CONFIG_NAME, storage.read_bytes(urls[CONFIG_NAME]), urls[CONFIG_NAME])
    unsupported = [name for name in _VARIANTS if options.get(name)]
    if options.get("peft_type") != "LORA":
        unsupported.append("peft_type")
    if str(options.get("init_lora_weights")).lower() not in _PLAIN_INITIALIZATIONS:
        unsupported.append("init_lora_weights")  # PiSSA, for example, moves part of the base into the adapter
    if unsupported:
        raise FormatError(
            "the adapter is not plain LoRA",
            where=urls[CONFIG_NAME],
            got=f"{unsupported[0]}: {options.get(unsupported[0])}",
            fix="merge it with PEFT's merge_and_unload(), and pass the merged folder as the model",
        )
    try:
        stored = safetensors.torch.load(storage.read_bytes(urls[WEIGHTS_NAME]))
    except safetensors.SafetensorError as error:
        raise FormatError("the adapter is damaged", where=urls[WEIGHTS_NAME], got=str(error)) from error
    # Along with a trained copy of an embedding, PEFT may store the frozen original.
    stored = {_WRAPPED.sub("", key): value for key, value in stored.items() if ".original_module." not in key}
    tensors = stored if config.is_whole else {_text_only_key(key): value for key, value in stored.items()}
    return options, tensors, urls[WEIGHTS_NAME]


def _text_only_key(key: str) -> str:
    return PREFIX + text_only_name(key.removeprefix(PREFIX)) if key.startswith(PREFIX) else key


def _scale(options: Mapping[str, Any], module: str, rank: int) -> float:
    """Return a module's LoRA scale: alpha / rank, or alpha / sqrt(rank) with rsLoRA."""
    patterns = options.get("alpha_pattern") or {}
    # The last is the name in older versions of transformers, and in the published files of Mistral 3.
    names = (module, multimodal_name(module), f"language_model.{module}")
    matching_alphas = (
        alpha
        for pattern, alpha in patterns.items()
        if any(re.fullmatch(rf"(.*\.)?({pattern})", name) for name in names)
    )
    alpha = float(next(matching_alphas, options.get("lora_alpha", 8)))
    return alpha / (math.sqrt(rank) if options.get("use_rslora") else rank)


@dataclass(frozen=True, kw_only=True)
class AdapterMergeConfig:
    """Options for merging a LoRA adapter into a model."""

    nf4: bool | None = False
    """Round the model's matrices to NF4 first, as QLoRA does. Null: do so if the adapter records QLoRA."""
    allow_other_base: bool = added(False)
    """Merge with a warning even if the adapter records that it was trained on other weights."""
    text_only: bool = added(False)
    """Merge only the text decoder of an adapter that has also changed a vision or audio encoder."""


@role("conversion", model_from="checkpoint", tokenizer_from="tokenizer")
@ports(lambda _: Ports(needs=("checkpoint", "tokenizer", "adapter"), gives=("checkpoint", "tokenizer")))
def run_merge(config: AdapterMergeConfig, task: Task) -> None:
    """Merge a LoRA adapter into a model's weights.

    Raises the same errors as ``read_adapter`` and ``check_base``.
    """
    source = tensor_files.open_pieces(task.inputs("checkpoint"))
    tokenizer = load_tokenizer(task.inputs("tokenizer"))
    grown_folder = storage.join(task.progress_url, "grown")
    merged = merge_adapter(source, tokenizer, task.inputs("adapter"), config, grown_folder, job=task.job.name)
    task.warn(*merged.warnings)
    folder = storage.join(task.progress_url, "result")
    boxes = ((name.removeprefix("model."), Box.whole(value)) for name, value in merged.list_templates())
    everyone = alone(torch.device("cpu"))
    write_weights(boxes, folder, merged.state, everyone, carried_from=merged.base, read=merged.read)
    adopt_checkpoint(task, folder, "checkpoint")
    write_tokenizer(task, merged.tokenizer)
    tensor_files.remove(grown_folder)
    task.counters.add("merged_matrices", len(merged.factors))


@dataclass(frozen=True, kw_only=True)
class MergedModel:
    """A model with an adapter merged into it."""

    state: State
    base: Checkpoint
    """The base model, whose carried tensors belong to the merged model too."""
    tokenizer: Tokenizer
    factors: Factors
    """The scaled factors that ``weights`` adds to the base's matrices."""
    rounded: Mapping[str, torch.dtype]
    """The matrices that are first rounded to NF4, with the dtype to which they are dequantized."""
    saved: Mapping[str, Tensor]
    """The tensors that replace those of the base."""
    warnings: Sequence[str]

    @property
    def weights(self) -> Iterator[tuple[str, Tensor]]:
        """The merged tensors with their checkpoint names. Each is computed when the iterator reaches it."""
        return ((key, self.read(key)) for key, _ in self.list_templates())

    def list_templates(self) -> Iterator[tuple[str, Tensor]]:
        """Yield the checkpoint name of each merged tensor, and a meta tensor of its shape and dtype."""
        for name, value in self.saved.items():
            yield f"model.{name}", value.to("meta")
        for key in self.base.names:
            name = key.removeprefix("model.")
            if key.startswith("model.") and name not in self.saved:
                yield key, torch.empty(self.base.shape(key), dtype=self._choose_dtype(name), device="meta")

    def read(self, key: str) -> Tensor:
        """Compute a merged tensor, given its checkpoint name."""
        name = key.removeprefix("model.")
        if name in self.saved:
            return self.saved[name]
        weight = self.base.read(self._find_stored_name(name))
        self.base.limit_mapped_memory()
        if name in self.rounded:
            packed = pack(weight.flatten(0, -2), "nf4")
            weight = unpacked(packed, dtype=self.rounded[name]).view(weight.shape)
        if name in self.factors:
            weight = add_product(weight.double(), *self.factors[name])
        return weight.to(self._choose_dtype(name))

    def _find_stored_name(self, name: str) -> str:
        # QLoRA quantized the weights that the model was loaded with, which are not the master weights.
        return f"model.{name}" if name in self.rounded else exact_name(self.base, f"model.{name}")

    def _choose_dtype(self, name: str) -> torch.dtype:
        stored_dtype = self.base.dtype(self._find_stored_name(name))
        # bfloat16 would round a small change away.
        return torch.promote_types(stored_dtype, torch.float32) if name in self.factors else stored_dtype


def merge_adapter(
    source: Checkpoint,
    tokenizer: Tokenizer,
    pieces: Sequence[Piece],
    config: AdapterMergeConfig,
    grown_folder: str,
    *,
    own: Tokenizer | None = None,
    job: str = "",
) -> MergedModel:
    """Merge an adapter into a model.

    Raises the same errors as ``read_adapter`` and ``check_base``.

    Args:
        source: the base model.
        tokenizer: the base model's tokenizer.
        pieces: the adapter's files.
        config: the options of the merge.
        grown_folder: receives a copy of the model with a larger vocabulary if the adapter has new tokens.
        own: the adapter's tokenizer, which takes precedence over one among its files.
        job: the job to which the user gave the base model. Empty if the adapter's config names the model.
    """
    # Add the adapter's new tokens to the base model, and read the adapter.
    source = _select_weights(source, pieces)
    original_source = source
    urls = find_files(pieces)
    if TOKENS_NAME in urls:
        source, tokenizer = with_tokens_of_adapter(source, tokenizer, urls[TOKENS_NAME], grown_folder)
    adapter_tokenizer = own
    if adapter_tokenizer is None and urls.keys() & {TOKENIZER_NAME, PIECES_NAME}:
        adapter_pieces = [piece for piece in pieces if piece.url in urls.values()]
        adapter_tokenizer = load_tokenizer(adapter_pieces, where="input adapter")
    factors = read_adapter(pieces, TransformerConfig(**source.state.model))
    encoder_warnings = _check_encoders(pieces, TransformerConfig(**source.state.model), config, job)
    saved, merged_config = _read_tables(pieces, source, adapter_tokenizer)

    # Check that the adapter belongs to this base model, and choose the merged model's tokenizer.
    defaults = adapter_tokenizer.special.prompt_defaults if adapter_tokenizer else PromptDefaults()
    history = _read_history(urls, defaults)
    plan = _plan_merge(config, job, original_source, history)
    chosen, warnings = choose_tokenizer(tokenizer, adapter_tokenizer, merged_config.vocab_size)

    # Drop the metadata that no longer describes the merged weights, and add the new history.
    dropped = ["gptq", MULTIMODAL_KEY, ORIGIN_KEY]
    if saved:
        dropped.append(NEW_TOKENS_KEY)
    extra = {key: value for key, value in source.state.extra.items() if key not in dropped}
    extra |= {TUNING_KEY: plan.tuning.to_record(), CHANGE_KEY: _change_norm(source, factors, saved)}
    if chosen.sha256 != tokenizer.sha256:
        extra |= {"tokenizer_sha256": chosen.sha256, "vocabulary_sha256": chosen.vocabulary_sha256}
    model = {
        **source.state.model,
        "vocab_size": merged_config.vocab_size,
        "tied_embeddings": merged_config.tied_embeddings,
    }

    if merged_config.per_layer_size:
        saved |= _read_per_layer(pieces, source, merged_config.vocab_size)
    rounded: dict[str, torch.dtype] = {}
    if plan.nf4_dtype:
        # Only tokenmill records its quantization. bitsandbytes leaves stacks of experts unquantized.
        has_experts = bool(history.nf4_dtype) and any(factor_b.ndim == 3 for factor_b, _ in factors.values())
        matrices = _list_matrices(merged_config, has_experts=has_experts)
        linear = _list_matrices(merged_config, has_experts=False)
        rounded = {name: plan.nf4_dtype for name in matrices if name in linear or is_quantized(name)}
    return MergedModel(
        state=replace(source.state, model=model, extra=extra),
        base=source,
        tokenizer=chosen,
        factors=factors,
        rounded=rounded,
        saved=saved,
        warnings=[*plan.warnings, *encoder_warnings, *warnings],
    )


def _check_encoders(
    pieces: Sequence[Piece], model: TransformerConfig, config: AdapterMergeConfig, job: str
) -> list[str]:
    """Refuse an adapter that changes an encoder, or with ``text_only`` return a warning."""
    if model.is_whole:
        return []
    _, tensors, where = _open(pieces, model)
    # Training on text leaves an encoder's B factors at zero, and its A factors then have no effect.
    changed = sorted(
        key
        for key, value in tensors.items()
        if find_encoder(key.removeprefix(PREFIX)) and ".lora_A." not in key and value.any()
    )
    if not changed:
        return []
    if config.text_only:
        return ["The adapter's changes to an encoder are left out. They play no part in text."]
    option = (
        f"--set jobs.{job}.config.text_only=true" if job else "the recipe merge-adapter with text_only: true"
    )
    raise InputError(
        "the adapter changes a vision or audio encoder, but only the text decoder can be merged",
        where=where,
        got=changed[0],
        fix=f"merge it with PEFT's merge_and_unload(); or, to use the model only for text: {option}",
    )


def _select_weights(source: Checkpoint, pieces: Sequence[Piece]) -> Checkpoint:
    """Return a view of a base model in which the parts that an adapter leaves unchanged are carried."""
    source = without_mtp(source)
    config = TransformerConfig(**source.state.model)
    if config.transformers is None or not config.transformers.omits_unused:
        return source
    _, tensors, _ = _open(pieces, config)
    encoder_prefixes = tuple(f"{PREFIX}{path}." for path in config.transformers.unused)
    return with_encoders(source) if any(key.startswith(encoder_prefixes) for key in tensors) else source


@dataclass(frozen=True, kw_only=True)
class _MergePlan:
    """The decisions about a merge that follow from the adapter's history record."""

    tuning: Tuning
    """The history of the merged model."""
    nf4_dtype: torch.dtype | None
    """The dtype into which matrices are dequantized from NF4, or None if they are not quantized."""
    warnings: list[str]


def _plan_merge(config: AdapterMergeConfig, job: str, source: Checkpoint, adapter: Tuning) -> _MergePlan:
    """Check the base model and the NF4 option against the adapter's record, and plan the merge.

    Raises the same errors as ``check_base``.
    """
    checked = check_base(adapter, source, job=job or "merge", allows_other=config.allow_other_base)
    likeness = checked.likeness
    warnings = [checked.warning] if checked.warning else []
    option = f"--set jobs.{job}.config.nf4"
    is_nf4 = bool(adapter.nf4_dtype) if config.nf4 is None else config.nf4
    # ``job`` is empty if the adapter's config named the base model. In the record, ``nf4_dtype`` is None if
    # it is unknown whether training used NF4, and "" if it did not.
    if not job and adapter.trained_on is None:
        warnings = []  # this is the base that PEFT would load too
    elif job and adapter.nf4_dtype is None and not is_nf4:
        warnings.append(
            f"The adapter does not record whether it was trained with QLoRA. If it was, add {option}=true."
        )
    elif adapter.nf4_dtype is not None and is_nf4 != bool(adapter.nf4_dtype):
        likeness = "rounded" if likeness == "same" else likeness
        warnings.append(
            f"The adapter was trained {'without' if is_nf4 else 'with'} NF4, so the result differs from the "
            f"trained model. To get that model, use {option}=null."
        )
    return _MergePlan(
        tuning=describe_merge(adapter, source.state, likeness),
        nf4_dtype=getattr(torch, adapter.nf4_dtype or "float32") if is_nf4 else None,
        warnings=warnings,
    )


def _read_history(urls: Mapping[str, str], defaults: PromptDefaults) -> Tuning:
    """Return an adapter's fine-tuning history, which has at least one stage.

    ``defaults`` are the values in the adapter's chat template, which override the recorded ones.
    """
    url = urls.get(TUNING_NAME, "")
    tuning = Tuning.from_record(read_adapter_tuning(url) if url else None, url)
    tuning = replace(
        tuning,
        stages=tuning.stages or (UNRECORDED,),
        # PEFT saves no record, and a user may have edited the template's values since the export.
        system_prompt=defaults.system_prompt or tuning.system_prompt,
        chat_template_kwargs=defaults.options or tuning.chat_template_kwargs,
        columns=defaults.columns or tuning.columns,
    )
    if tuning.trained_on is not None:
        return tuning
    # A record without ``trained_on`` names the base of the first stage, which need not be the adapter's.
    options = parse_companion(CONFIG_NAME, storage.read_bytes(urls[CONFIG_NAME]), urls[CONFIG_NAME])
    name = str(options.get("base_model_name_or_path") or "")
    return replace(tuning, base_name=name, base_revision=str(options.get("revision") or ""))


def _change_norm(source: Checkpoint, factors: Factors, saved: Mapping[str, Tensor]) -> float:
    """Return the Frobenius norm of the adapter's change to all weights.

    ‖B A‖² is computed as the sum of BᵀB ⊙ A Aᵀ, which avoids forming B A.
    """
    total = sum(float(((b.mT @ b) * (a @ a.mT)).sum()) for b, a in factors.values())
    for name, value in saved.items():
        if f"model.{name}" in source.names:
            before = resize_table(source.read(f"model.{name}").float(), len(value))
            total += float(torch.dist(value.float(), before)) ** 2
    return math.sqrt(total)
