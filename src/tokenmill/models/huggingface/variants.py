"""Adapters that present non-standard Hugging Face folders as ordinary text models.

``convert.HfModel`` wraps a folder's weights in these adapters, and ``models.stored`` reads configs through
``decoder_config``. They cover these cases:

state-spaces/mamba2-…: ``config.json`` has no ``model_type`` and omits defaults, and the embedding has another
name. Source: mamba_ssm/models/config_mamba.py and modules/mamba2.py of state-spaces/mamba.

Mistral 3, Qwen3.5, Gemma 3 and 4: the folder holds vision or audio encoders as well as the text decoder, and
may hold blocks for multi-token prediction (MTP). Qwen3.5 also stacks the matrices of all experts of a block
in two tensors.

Qwen2.5-VL, Qwen3-VL: these hold encoders too. On text, their decoders equal Qwen2 and Qwen3, because the RoPE
sections for time, height and width then all have the same position. Older files of Qwen2.5-VL have no
``text_config``.

openai-community/gpt2: the tensor names lack the base model's prefix.
"""

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from tokenmill.errors import FormatError
from tokenmill.models.huggingface.value_types import reading_values

if TYPE_CHECKING:  # plans read configs through this module, and do not import torch
    from torch import Tensor

    from tokenmill.models.huggingface.weight_files import WeightSource


_SSM_KEYS = {
    # For each key of ``ssm_cfg``, the corresponding key of transformers and its default.
    "d_state": ("state_size", 128),
    "d_conv": ("conv_kernel", 4),
    "expand": ("expand", 2),
    "headdim": ("head_dim", 64),
    "ngroups": ("n_groups", 1),
}
_IGNORED_SSM_KEYS = ("layer", "chunk_size")
_STORED_EMBEDDING = "backbone.embedding.weight"
_HF_EMBEDDING = "backbone.embeddings.weight"
_HEADS = ("lm_head.weight", "score.weight")
TEXT_TYPES = {
    "mistral3": "mistral",
    "qwen3_5": "qwen3_5_text",
    "qwen3_5_moe": "qwen3_5_moe_text",
    "gemma4": "gemma4_text",
    "gemma4_unified": "gemma4_unified_text",
    "gemma3": "gemma3_text",
    "qwen2_5_vl": "qwen2",
    "qwen3_vl": "qwen3",
}
"""The decoder's ``model_type`` for each multimodal ``model_type``, unless ``text_config`` names one."""
_VL_DEFAULTS: Mapping[str, Mapping[str, Any]] = {
    "qwen2_5_vl": {"rope_theta": 1_000_000.0, "max_window_layers": 80},
    "qwen3_vl": {"rope_theta": 500_000.0, "head_dim": 128},
}
"""The config defaults in which Qwen's multimodal models differ from the family of their decoder."""
_ENCODERS = {
    "the vision encoder": re.compile(
        r"(model\.)?(vision_tower|multi_modal_projector|visual|embed_vision|vision_embedder)\."
    ),
    "the audio encoder": re.compile(r"(model\.)?(audio_tower|embed_audio)\."),
}
"""The encoders of a multimodal model, each with the prefix of its tensor names."""
_MTP_MODULE = re.compile(r"(model\.)?mtp\.")
_STACK = re.compile(r"(.+\.experts)\.(gate_up|down)_proj")
"""Matches the name of a tensor that stacks one kind of matrix of all experts of a block."""
_DECODER = re.compile(r"^model\.language_model\.(?=model\.)|^(model\.)?language_model\.")
"""Matches the prefix of the text decoder's tensors in a multimodal model.

The prefix has three forms: as transformers 5.5 saves Mistral 3, as in published files, and as in a loaded
model.
"""


def is_state_spaces(content: Mapping[str, Any]) -> bool:
    """Return whether a ``config.json`` has the format of the state-spaces/mamba repository."""
    return "model_type" not in content and "ssm_cfg" in content


def as_transformers(content: Mapping[str, Any], *, where: str) -> dict[str, Any]:
    """Convert a state-spaces config to a config of transformers' ``mamba2`` family.

    Raises:
        FormatError: the model is Mamba-1, has attention blocks, or has an unsupported option.
    """
    with reading_values(where):
        return _convert_state_spaces(content, where)


def _convert_state_spaces(content: Mapping[str, Any], where: str) -> dict[str, Any]:
    options = content["ssm_cfg"]
    unknown_keys = [key for key in options if key not in _SSM_KEYS and key not in _IGNORED_SSM_KEYS]
    has_attention_or_mlp = content.get("attn_layer_idx") or content.get("d_intermediate")
    if options.get("layer") != "Mamba2" or has_attention_or_mlp or unknown_keys:
        supported_keys = ", ".join(_SSM_KEYS)
        raise FormatError(
            "this variant of a state-spaces Mamba model is not supported",
            where=f"{where}, ssm_cfg",
            expected=f"layer: Mamba2, no attention or MLP blocks, and only the options {supported_keys}",
            got=f"{options}, attn_layer_idx {content.get('attn_layer_idx') or []}",
        )
    sizes = {hf_key: options.get(key, default) for key, (hf_key, default) in _SSM_KEYS.items()}
    hidden_size = int(content["d_model"])
    vocab_multiple = int(content.get("pad_vocab_size_multiple", 8))
    return {
        **sizes,
        "model_type": "mamba2",
        "hidden_size": hidden_size,
        "num_heads": hidden_size * sizes["expand"] // sizes["head_dim"],
        "num_hidden_layers": content["n_layer"],
        "vocab_size": -(-int(content["vocab_size"]) // vocab_multiple) * vocab_multiple,
        "tie_word_embeddings": content.get("tie_embeddings", True),
        "layer_norm_epsilon": 1e-5,
        "time_step_min": 0.001,
        "time_step_max": 0.1,
    }


class StateSpacesWeights:
    """The weights of a state-spaces model, under the names that transformers uses."""

    def __init__(self, weights: "WeightSource") -> None:
        self._weights = weights
        self.names = [_HF_EMBEDDING if name == _STORED_EMBEDDING else name for name in weights.names]

    def read(self, name: str) -> "Tensor":
        """Return the tensor that transformers calls ``name``."""
        return self._weights.read(_STORED_EMBEDDING if name == _HF_EMBEDDING else name)


class BaseModelWeights:
    """A view of weights that adds the base model's prefix to the names, if the files omit it.

    The prefix is the first component of ``embedding``, the embedding's full name. The names of output layers
    get no prefix.
    """

    def __init__(self, weights: "WeightSource", *, embedding: str) -> None:
        base_model_name, _, name_without_prefix = embedding.partition(".")
        self._weights = weights
        self._prefix = f"{base_model_name}." if name_without_prefix in weights.names else ""
        self.names = [name if name in _HEADS else self._prefix + name for name in weights.names]

    def read(self, name: str) -> "Tensor":
        """Return a tensor by its name with the prefix."""
        return self._weights.read(name.removeprefix(self._prefix))


def has_text_part(content: Mapping[str, Any]) -> bool:
    """Return whether a ``config.json`` describes a multimodal model or its separately saved decoder.

    Such a decoder may still have the tensor names of the multimodal model.
    """
    model_type = content.get("model_type")
    return has_encoders(content) or (model_type in TEXT_TYPES.values() and str(model_type).endswith("_text"))


def has_encoders(content: Mapping[str, Any]) -> bool:
    """Return whether a ``config.json`` describes a multimodal model with a supported text decoder."""
    model_type = content.get("model_type")
    return model_type == "qwen2_5_vl" or (
        model_type in TEXT_TYPES and isinstance(content.get("text_config"), Mapping)
    )


def _text_part(content: Mapping[str, Any]) -> dict[str, Any]:
    """Return the config of a multimodal model's text decoder."""
    model_type = content["model_type"]
    text_config = {"model_type": TEXT_TYPES.get(model_type), **(content.get("text_config") or content)}
    if model_type == "gemma3":  # the multimodal class ignores this key of its decoder
        text_config["final_logit_softcapping"] = None
    if model_type not in _VL_DEFAULTS:
        return text_config
    for key in ("rope_scaling", "rope_parameters"):
        if isinstance(text_config.get(key), Mapping):
            text_config[key] = _without_sections(text_config[key])
    return {**_VL_DEFAULTS[model_type], **text_config, "model_type": TEXT_TYPES[model_type]}


def _without_sections(rope: Mapping[str, Any]) -> dict[str, Any]:
    """Return multimodal RoPE options as plain RoPE options, without the ``mrope`` sections."""
    return {
        key: "default" if value == "mrope" else value
        for key, value in rope.items()
        if not key.startswith("mrope_")
    }


def decoder_config(content: Mapping[str, Any], *, where: str) -> Mapping[str, Any]:
    """Return the content of a ``config.json`` in the form of an ordinary text model's config.

    Raises:
        FormatError: the config describes an unsupported state-spaces model.
    """
    if is_state_spaces(content):
        return as_transformers(content, where=where)
    return _text_part(content) if has_text_part(content) else content


def is_left_out(name: str) -> bool:
    """Return whether a tensor of a multimodal model is outside the text decoder, and is not loaded."""
    return bool(find_encoder(name) or _MTP_MODULE.match(name))


def find_encoder(name: str) -> str:
    """Return the encoder that a tensor belongs to, such as "the vision encoder", or "" for other tensors."""
    return next((encoder for encoder, prefix in _ENCODERS.items() if prefix.match(name)), "")


def text_only_name(name: str) -> str:
    """Return the name that a tensor or a module of a multimodal model's decoder has in a text-only model."""
    return _DECODER.sub(r"\1", name)


def multimodal_name(name: str) -> str:
    """Return the name that transformers gives a module of a text-only model within a multimodal one.

    >>> multimodal_name("model.layers.0.mlp"), multimodal_name("lm_head")
    ('model.language_model.layers.0.mlp', 'lm_head')
    """
    return re.sub(r"^model\.", "model.language_model.", name)


class TextModelWeights:
    """The text decoder of a multimodal model, presented as a text-only model.

    Attributes:
        names: the tensor names, as in a text-only model.
        content: the decoder's config, as in the ``config.json`` of a text-only model.
    """

    def __init__(self, weights: "WeightSource", content: Mapping[str, Any]) -> None:
        self._weights = weights
        self._stored = {text_only_name(name): name for name in weights.names if not is_left_out(name)}
        self.names = list(self._stored)
        self.content = _text_part(content)
        # The multimodal config may have these two options at its top level, outside ``text_config``.
        if "quantization_config" in content:
            self.content["quantization_config"] = content["quantization_config"]
        if content.get("tie_word_embeddings") and "lm_head.weight" not in self.names:
            self.content["tie_word_embeddings"] = True

    def read(self, name: str) -> "Tensor":
        """Return a tensor by the name that it has in a text-only model."""
        return self._weights.read(self._stored[name])


class _ExpertSlice(NamedTuple):
    """The location of one expert's matrix in a tensor that stacks all experts."""

    stack_name: str
    kind: str
    """The matrices that the stack holds: ``gate_up`` or ``down``."""
    expert: int
    position: int
    """The matrix's position among the matrices in ``kind``, such as 1 for ``up``."""


class UnstackedExperts:
    """A view of weights with a separate matrix for each expert, even if the files stack the experts.

    The stacks are ``gate_up_proj`` [E, 2 F, H], with the gates first, and ``down_proj`` [E, H, F]. E is the
    number of experts, F their width and H the hidden size.
    """

    def __init__(self, weights: "WeightSource", *, num_experts: int, where: str) -> None:
        self._weights = weights
        self._num_experts = num_experts
        self._where = where
        # The name and value of the most recently read stack of each kind.
        self._last_stacks: dict[str, tuple[str, Tensor]] = {}
        self._slices: dict[str, _ExpertSlice] = {}
        stack_matches = [match for match in map(_STACK.fullmatch, weights.names) if match]
        for match in stack_matches:
            module, kind = match.groups()
            for expert in range(num_experts):
                self._slices |= {
                    f"{module}.{expert}.{matrix}_proj.weight": _ExpertSlice(match[0], kind, expert, position)
                    for position, matrix in enumerate(kind.split("_"))
                }
        self.names = [*(name for name in weights.names if not _STACK.fullmatch(name)), *self._slices]

    def read(self, name: str) -> "Tensor":
        """Return the tensor ``name``, which for an expert's matrix may be a slice of a stack.

        Raises:
            FormatError: the stack's shape does not match the number of experts.
        """
        if name not in self._slices:
            return self._weights.read(name)
        stack_name, kind, expert, position = self._slices[name]
        last_name, _ = self._last_stacks.get(kind, (None, None))
        if last_name != stack_name:
            self._last_stacks[kind] = stack_name, self._weights.read(stack_name)
        _, stack = self._last_stacks[kind]
        if stack.ndim != 3 or len(stack) != self._num_experts:
            raise FormatError(
                "a tensor's shape does not match the config",
                where=f"{self._where}, {stack_name}",
                expected=f"{self._num_experts} matrices",
                got=str(tuple(stack.shape)),
            )
        num_matrices = len(kind.split("_"))
        return stack[expert].chunk(num_matrices)[position]
