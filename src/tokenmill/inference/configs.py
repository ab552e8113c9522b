"""Configs of engines, of models behind an API, and of the job that writes. They need no torch."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tokenmill.inference.sampling import SamplingConfig
from tokenmill.values import added


@dataclass(frozen=True, kw_only=True)
class EngineConfig:
    """Options of an engine."""

    device: str = "cpu"
    """Device of torch, for example cpu or cuda."""
    dtype: str = "float32"
    """Dtype of the weights: float32, bfloat16 or float64."""
    weights: str = added("")
    """Few bits in which linear layers keep their weights: int8, int4 or nf4; empty: in ``dtype``."""
    compile: bool = added(False)
    """Decode by torch.compile, with CUDA graphs on a GPU: in generate, chat, serve and batches."""
    batch_tokens: int = 0
    """Most positions of one forward pass; a longer row runs alone. 0: by device."""
    cache_tokens: int = 0
    """Most positions whose keys and values are held for texts that grow together. 0: by device."""
    seq_len: int = 0
    """Most positions a token may attend; longer contexts lose their beginning. 0: as in training."""
    num_threads: int = 1
    """CPU threads; sums depend on it in their last bits."""
    tp: int = 1
    """Tensor parallel ranks of a gang: they share heads, channels and vocabulary."""
    pp: int = 1
    """Pipeline parallel ranks of a gang: they share the layers."""


@dataclass(frozen=True, kw_only=True)
class GenerateConfig:
    """Config of ``run``."""

    prompts: tuple[str | tuple[Mapping[str, str], ...], ...]
    """Texts to go on with, an empty one starts a new document; or conversations to answer, each a list of
    messages such as ``{role: user, content: What is a comet?}``, by the model's chat template."""
    max_new_tokens: int = 64
    """Most tokens of a continuation; fewer if prompt and continuation fill the model's positions."""
    stops: tuple[str, ...] = ()
    """Texts that end a continuation and are no part of it; the model's own end tokens always do."""
    num_samples: int = 1
    """Continuations per prompt."""
    sampling: SamplingConfig = field(default_factory=SamplingConfig)
    """Choice of the next token."""
    engine: EngineConfig = field(default_factory=EngineConfig)
    """Options of the engine."""


@dataclass(frozen=True, kw_only=True)
class EndpointConfig:
    """Where a model is served, and how hard it is asked."""

    base_url: str
    """Address to which ``/completions`` is added, for example http://localhost:8000/v1."""
    model: str
    """Name of the model, as the server knows it."""
    api: str = "completions"
    """completions, or chat: prompts are then turns of a user, and there are no log-probabilities."""
    key_variable: str = ""
    """Variable of the environment that holds the key, see ``secrets`` of a recipe; empty: no key is sent."""
    num_connections: int = 16
    """Most requests at once."""
    timeout_seconds: float = 300.0
    """Longest silence of the server; after it a try is lost."""
    num_retries: int = 10
    """Most tries of a request after its first."""
    total_seconds: float = 1200.0
    """After this time no further try of a request begins."""
