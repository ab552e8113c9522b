"""Options of the vLLM server that a task starts, and a check that vLLM can run a given model.

Reinforcement learning jobs use such a server to sample rollouts when ``rollouts.sampler`` is ``vllm``.
"""

import math
import shlex
from dataclasses import dataclass

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FormatError
from tokenmill.models.huggingface.families import write_config
from tokenmill.models.transformer_config import TransformerConfig

CHECKED_VERSION = "0.36.0"
"""The vLLM release whose source code our requests and command line were checked against."""
MIN_TEMPERATURE = 0.01
"""The lowest nonzero temperature that vLLM uses. It rounds lower ones up to this value."""
MISSING_FAMILIES = ("gemma4_unified_text",)
"""Families whose exported architecture is not in vLLM's registry."""
RESERVED_FLAGS = {
    "the server listens on a private socket": ("--uds", "--host", "--port", "--grpc-port", "--api-key"),
    "the job's resources.gpus and sharding.count set the parallelism": (
        *("--tensor-parallel-size", "--pipeline-parallel-size", "--data-parallel-size"),
        *("-tp", "-pp", "-dp"),
    ),
    "the server must run the trainer's model": (
        "--model",
        "--served-model-name",
        "--dtype",
        "--max-model-len",
    ),
    "samples must follow the policy": (
        "--logprobs-mode",
        "--generation-config",
        "--override-generation-config",
    ),
    "the options in a file cannot be checked": ("--config",),
}
"""Options of ``vllm serve`` that users may not set, keyed by the reason that the error gives."""
_ENGINE_FIX = "sample with tokenmill's engine: omit rollouts.sampler=vllm"


@dataclass(frozen=True, kw_only=True)
class VllmConfig:
    """Options of a task's vLLM server."""

    command: str = "vllm"
    """The vLLM program, split into words as a shell would.

    vLLM pins its own torch, so it is usually in another environment, such as ``/opt/vllm/bin/vllm``.
    """
    arguments: str = ""
    """Further options of ``vllm serve``, such as ``--enable-expert-parallel``, split as a shell would."""
    weights_folder: str = ""
    """Folder for a copy of the weights while vLLM loads them. If empty, the node's temporary folder."""
    num_connections: int = 256
    """Maximum number of prompts that are sent to the server at once."""
    start_seconds: float = 1800.0
    """Timeout for the server to become ready."""
    timeout_seconds: float = 1200.0
    """Timeout of a request. After a timeout, the server is restarted."""
    max_restarts: int = 2
    """Maximum number of consecutive server restarts before the task fails."""

    def __post_init__(self) -> None:
        check_range(self, "num_connections", "start_seconds", "timeout_seconds", above=0, finite=True)
        check_range(self, "max_restarts", at_least=0)
        words = _split(self.command, "command")
        if not words or "serve" in words:
            raise ConfigError(
                "the command must name only the vLLM program",
                where="command",
                expected="a program such as /opt/vllm/bin/vllm, without serve and its options",
                got=repr(self.command),
            )
        if "://" in self.weights_folder:
            raise ConfigError(
                "vLLM reloads weights from a local folder, not from a URL",
                where="weights_folder",
                expected="a path such as /dev/shm",
                got=self.weights_folder,
            )
        for flag in self.flags:
            _check_flag(flag)

    @property
    def flags(self) -> list[str]:
        """The option names in ``arguments``, normalized to the form ``--a-b``.

        vLLM also accepts ``--a_b`` and ``--a-b.KEY`` for that option.
        """
        words = [word for word in _split(self.arguments, "arguments") if word.startswith("-")]
        return [word.partition("=")[0].partition(".")[0].replace("_", "-") for word in words]


def _split(text: str, where: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise ConfigError("cannot parse the command line", where=where, got=f"{error}: {text}") from error


def _check_flag(flag: str) -> None:
    for reason, reserved in RESERVED_FLAGS.items():
        if any(name.startswith(flag) for name in reserved):  # argparse takes abbreviations
            raise ConfigError(
                f"this vLLM option cannot be set, since {reason}",
                where="arguments",
                got=flag,
                fix="remove it",
            )


def check_model(sizes: TransformerConfig, *, seq_len: int, num_gpus: int, job: str) -> None:
    """Raise ConfigError unless the job's vLLM can run a model on sequences of up to ``seq_len`` tokens.

    ``sizes`` is the model's config, and ``num_gpus`` the tensor parallel size of the server.
    """
    try:
        family = write_config(sizes, seq_len=seq_len, dtype="bfloat16")["model_type"]
    except FormatError as error:
        raise ConfigError(
            f"vLLM reads a Hugging Face folder, and the policy cannot be exported: {error.what}",
            where=error.where,
            expected=error.expected,
            got=error.got,
            fix=_ENGINE_FIX,
        ) from error
    if family in MISSING_FAMILIES:
        raise ConfigError(
            f"vLLM {CHECKED_VERSION} does not support the policy's model family",
            where="model_type",
            got=family,
            fix=_ENGINE_FIX,
        )
    sizes.check_seq_len(seq_len, where="a prompt and max_new_tokens", fix="lower max_new_tokens")
    if sizes.rope_scaling == "longrope" and seq_len > sizes.rope_original_seq_len:
        raise ConfigError(
            "vLLM would apply LongRoPE's long factors to short sequences too, unlike the trainer",
            where="a prompt and max_new_tokens",
            expected=f"at most {sizes.rope_original_seq_len} tokens",
            got=str(seq_len),
            fix=f"lower max_new_tokens, or {_ENGINE_FIX}",
        )
    num_heads = sizes.mamba.num_heads if sizes.mamba else sizes.num_heads
    num_kv_heads = 1 if sizes.mamba else sizes.num_kv_heads
    # tokenmill does not know the head counts of a recurrent model that runs as one external module.
    has_known_heads = not sizes.is_whole or sizes.recurrent is None
    # With more GPUs than KV heads, vLLM replicates each KV head on an equal number of GPUs.
    if has_known_heads and (num_heads % num_gpus or (num_kv_heads % num_gpus and num_gpus % num_kv_heads)):
        raise ConfigError(
            "vLLM cannot divide the policy's heads among the GPUs of a task",
            where="resources.gpus",
            expected=f"a divisor of {num_heads} that is a divisor or a multiple of {num_kv_heads}",
            got=str(num_gpus),
            fix=f"--set jobs.{job}.resources.gpus={math.gcd(num_kv_heads, num_gpus)}",
        )
