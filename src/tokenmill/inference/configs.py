"""Configs of the inference engine, of external endpoints, and of the text generation job.

This module does not import torch, so commands and plans can read these configs quickly.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

from tokenmill.config.values import added
from tokenmill.errors import ConfigError
from tokenmill.executors.planning.estimate import EstimateRequest
from tokenmill.executors.planning.shrinking import NUM_SMOKE_NEW_TOKENS, SkipSmokeTest
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.parallel.parts import shrink_count


@dataclass(frozen=True, kw_only=True)
class EngineConfig:
    """Options of the inference engine, which loads a model for scoring and generation."""

    device: str = "auto"
    """The device: auto (a GPU if the task has one), cpu, cuda (the local rank's GPU), or any torch device."""
    dtype: str = "auto"
    """Dtype of the weights: float32, bfloat16, float64 or auto.

    auto is bfloat16 on a GPU that supports it, and float32 elsewhere.
    """
    weights: str = added("")
    """Weight quantization of linear layers: int8, int4 or nf4. Empty means no quantization."""
    packed_gguf: bool = added(False)
    """Keep a GGUF file's weights quantized, if the model is dense and runs in float32 on one CPU rank."""
    compile: bool = added(False)
    """Use torch.compile for decoding on a CPU. On a GPU, this is the same as ``cuda_graphs``."""
    cuda_graphs: bool = added(True)
    """Replay decode steps as CUDA graphs on a GPU."""
    plain: bool = added(False)
    """Use only torch's standard operators and no CUDA graphs, in the whole process (plain mode)."""
    check_first_step: bool = added(True)
    """On a GPU, first compare logits with plain mode, and turn off a fast path that disagrees."""
    triton: bool = added(True)
    """Use Triton kernels on a GPU. If false, the whole process uses torch's operators instead."""
    batch_tokens: int = 0
    """Maximum tokens in one forward pass. A longer sequence runs alone. With 0, the device decides."""
    cache_tokens: int = 0
    """Capacity of the KV cache in tokens. 0 means 16,384 on a CPU, and the free memory on a GPU."""
    cache_dtype: str = added("auto")
    """Dtype of the KV cache during decoding: auto (the dtype of the activations), or bfloat16."""
    seq_len: int = 0
    """Context length. Longer contexts are truncated on the left. 0 means the length used in training."""
    num_threads: int = 1
    """Number of CPU threads. It can change the last bits of floating-point sums.

    If it is not set explicitly, a job on the local machine uses its share of the cores (see
    ``resources.threads``).
    """
    tp: int = 1
    """Number of tensor parallel ranks, which split the heads, channels and vocabulary.

    They are the ranks of a multi-rank job, or the processes of one batch generation task.
    """
    pp: int = 1
    """Number of pipeline parallel ranks of a multi-rank job, which split the layers."""

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for the CPU, and for the fewest ranks that keep each kind of parallelism."""
        return replace(
            self,
            device="cpu",
            compile=False,
            plain=True,
            num_threads=1,
            cache_tokens=0,
            tp=shrink_count(self.tp),
            pp=min(self.pp, 2),
        )


@dataclass(frozen=True, kw_only=True)
class GenerateConfig:
    """Config of the job that generates text from a list of prompts."""

    prompts: tuple[str | tuple[Mapping[str, str], ...], ...]
    """Texts to complete, or conversations to answer. An empty text starts a new document.

    A conversation is a list of messages such as ``{role: user, content: What is a comet?}``, and is formatted
    with the model's chat template.
    """
    trained_prompt: bool = added(False)
    """Add the system prompt and template options of the model's fine-tuning to chats that lack them."""
    max_new_tokens: int = 64
    """Maximum tokens per continuation. It is shorter if it reaches the model's context length."""
    stops: tuple[str, ...] = ()
    """Stop strings, which are not included in the output. The model's end tokens always stop generation."""
    num_samples: int = 1
    """Continuations per prompt."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Sampling options."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Engine options."""

    def count_items(self) -> int:
        """Return the number of prompts, which the job's shards divide among them."""
        return len(self.prompts)

    def __post_init__(self) -> None:
        self.sampling.check()

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Return the options for short answers."""
        return replace(self, max_new_tokens=min(self.max_new_tokens, NUM_SMOKE_NEW_TOKENS))


@dataclass(frozen=True, kw_only=True)
class EndpointConfig:
    """Address, concurrency and retry options of a served model."""

    base_url: str
    """Address to which ``/completions`` is added, for example http://localhost:8000/v1."""
    model: str
    """Name of the model, as the server knows it."""
    api: str = "completions"
    """The API to call: completions or chat.

    With chat, prompts are sent as user messages, and there are no log-probabilities.
    """
    key_variable: str = ""
    """Environment variable that holds the API key. If empty, no key is sent.

    An example is API_KEY, together with the recipe's ``secrets: {API_KEY: FILE}``.
    """
    num_connections: int = 16
    """Maximum concurrent requests."""
    timeout_seconds: float = 300.0
    """Read timeout of one attempt at a request, in seconds."""
    num_retries: int = 10
    """Maximum retries of a request."""
    total_seconds: float = 1200.0
    """Time after which a request is no longer retried."""
    extra_body: Mapping[str, Any] | None = added(None)
    """Extra fields to set in every request, such as ``{reasoning_effort: low}``.

    They replace tokenmill's own fields, and null drops a field. If the server rejects one of them, the job
    fails.
    """
    revision: int = added(0)
    """Counts how often the job was started again for another model under the same name. tokenmill sets it."""

    def __post_init__(self) -> None:
        extra = dict(self.extra_body or {})
        for name in extra.keys() & {"model", "messages", "prompt", "stream"}:
            raise ConfigError(
                "extra_body cannot override this request field", where=f"extra_body.{name}", fix="remove it"
            )
        try:
            json.dumps(extra, allow_nan=False)
        except (TypeError, ValueError) as error:
            raise ConfigError(
                "a value in extra_body cannot be converted to JSON",
                where="extra_body",
                got=str(error),
                fix="quote the value",
            ) from error

    def for_smoke_test(self, request: EstimateRequest) -> Self:
        """Leave the job out."""
        raise SkipSmokeTest(f"it would send requests to the served model {self.model}")
