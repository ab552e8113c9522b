"""Configs of the engine, of endpoints, and of the generation job. Imports no torch."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.config.values import added, changed
from tokenmill.errors import ConfigError
from tokenmill.inference.generation.sampling import SamplingConfig

__all__ = ["EndpointConfig", "EngineConfig", "GenerateConfig"]


@dataclass(frozen=True, kw_only=True)
class EngineConfig:
    """Options of an engine."""

    device: str = changed("auto", was="cpu")
    """auto (a GPU if the task has one), cpu, cuda (the GPU of the local rank), or another device of torch."""
    dtype: str = changed("auto", was="float32")
    """Dtype of the weights: float32, bfloat16, float64 or auto, which is bfloat16 on a GPU that supports it,
    else float32."""
    weights: str = added("")
    """Weight quantisation of linear layers: int8, int4 or nf4; empty: none."""
    packed_gguf: bool = added(False)
    """Keep a GGUF file's weights packed, if the model is dense and runs in float32 on one CPU rank."""
    compile: bool = added(False)
    """Decode by torch.compile on a CPU; on a GPU the same as ``cuda_graphs``."""
    cuda_graphs: bool = added(True)
    """Replay decode steps as CUDA graphs on a GPU."""
    plain: bool = added(False)
    """Plain mode: only stock operators of torch and no CUDA graphs, in the whole process."""
    check_first_step: bool = added(True)
    """On a GPU, first compare logits with plain mode, and turn off a fast path that disagrees."""
    triton: bool = added(True)
    """Use Triton's kernels on a GPU; false: torch's operations, in the whole process."""
    batch_tokens: int = 0
    """Maximum positions of one forward pass; a longer row runs alone. 0: by device."""
    cache_tokens: int = 0
    """Capacity of the KV cache in tokens. 0: 16,384 on a CPU, the free memory on a GPU."""
    cache_dtype: str = added("auto")
    """Dtype of the KV cache in decoding: auto (that of the activations), or bfloat16."""
    seq_len: int = 0
    """Context length; longer contexts are truncated on the left. 0: as in training."""
    num_threads: int = 1
    """CPU threads; sums depend on it in their last bits."""
    tp: int = 1
    """Tensor parallel ranks, which split heads, channels and vocabulary: of a gang, or of a batch task."""
    pp: int = 1
    """Pipeline parallel ranks of a gang, which split the layers."""


@dataclass(frozen=True, kw_only=True)
class GenerateConfig:
    """Config of ``run``."""

    prompts: tuple[str | tuple[Mapping[str, str], ...], ...]
    """Texts to complete, an empty one starts a new document; or conversations to answer, each a list of
    messages such as ``{role: user, content: What is a comet?}``, by the model's chat template."""
    trained_prompt: bool = added(False)
    """Add the system prompt and template options of the model's fine-tuning to chats that lack them.
    A new run has true."""
    max_new_tokens: int = 64
    """Maximum tokens of a continuation; fewer if prompt and continuation fill the model's positions."""
    stops: tuple[str, ...] = ()
    """Stop strings, not included in the continuation; the model's end tokens always stop it."""
    num_samples: int = 1
    """Continuations per prompt."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Sampling options."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Engine options."""

    def __post_init__(self) -> None:
        self.sampling.check()


@dataclass(frozen=True, kw_only=True)
class EndpointConfig:
    """Address, concurrency and retry options of a served model."""

    base_url: str
    """Address to which ``/completions`` is added, for example http://localhost:8000/v1."""
    model: str
    """Name of the model, as the server knows it."""
    api: str = "completions"
    """completions, or chat: prompts are then user messages, and there are no log-probabilities."""
    key_variable: str = ""
    """Environment variable with the API key, such as API_KEY with the recipe's ``secrets: {API_KEY: FILE}``;
    empty: no key is sent."""
    num_connections: int = 16
    """Maximum concurrent requests."""
    timeout_seconds: float = 300.0
    """Read timeout of one try."""
    num_retries: int = 10
    """Maximum retries of a request."""
    total_seconds: float = 1200.0
    """Time after which a request is no longer retried."""
    extra_body: Mapping[str, Any] | None = added(None)
    """Fields to set in every request, such as ``{reasoning_effort: low}``. They replace tokenmill's own
    fields, and null drops a field. If the server rejects one of them, the job fails."""

    def __post_init__(self) -> None:
        extra = dict(self.extra_body or {})
        for name in extra.keys() & {"model", "messages", "prompt", "stream"}:
            raise ConfigError(
                "this field of a request cannot be changed", where=f"extra_body.{name}", fix="leave it out"
            )
        try:
            json.dumps(extra, allow_nan=False)
        except (TypeError, ValueError) as error:
            raise ConfigError(
                "a field of a request is not JSON", where="extra_body", got=str(error), fix="quote the value"
            ) from error
