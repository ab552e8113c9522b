"""vLLM as the sampler of a task of ``rollouts``, and what ``tokenmill plan`` checks of it."""

import functools
import shlex
import shutil
from collections.abc import Sequence
from dataclasses import replace
from pathlib import PurePath

import torch

from tokenmill import system
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.planning.fit import gib
from tokenmill.alignment.planning.origins import max_tokens_at, sizes_at
from tokenmill.alignment.reinforcement.episodes import Turn
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.sampling import SampleRequest, answer_prompts
from tokenmill.checkpoint import Checkpoint
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    EstimateTable,
    Findings,
    JobEstimate,
    problem_text,
)
from tokenmill.inference.generation.sampling import uniform
from tokenmill.inference.vllm_config import VllmConfig, check_model
from tokenmill.inference.vllm_server import TokenRequest, VllmServer
from tokenmill.models.origins import config_at, naming_job
from tokenmill.parallel.collectives import alone
from tokenmill.tokens.tokenizer import Tokenizer

__all__: list[str] = []

# These two are allowances and not measurements: for the export and vLLM's frontend, and for each worker.
_HOST_BYTES = 16_000_000_000
_HOST_BYTES_PER_GPU = 8_000_000_000
_MAX_WEIGHTS_SHARE = 0.9  # of a GPU; vLLM takes about so much by default, its KV cache included
_NODE_FOLDERS = ("/dev/shm", "/run", "/tmp", "/var/tmp")  # noqa: S108 - only compared


def sample_with_vllm(
    server: VllmServer,
    source: Checkpoint,
    request: SampleRequest,
    numbers: range,
    tokenizer: Tokenizer | None,
) -> list[Example]:
    """Return the prompts with these numbers, with answers that vLLM samples from a checkpoint."""
    generate = functools.partial(_generate, server, source, request)
    return answer_prompts(generate, request, numbers, tokenizer, alone(torch.device("cpu")))


def _generate(
    server: VllmServer, source: Checkpoint, request: SampleRequest, turns: Sequence[Turn], num_samples: int
) -> list[list[Answer]]:
    requests = [
        TokenRequest(
            ids=turn.ids,
            num_samples=num_samples,
            max_new_tokens=turn.max_new_tokens,
            temperature=request.temperature,
            stop_ids=request.stop_ids,
            # vLLM gives sample k the seed + k, so the seeds of two prompts must be far apart.
            seed=int(uniform(request.seed, turn.name, 0) * (1 << 52)),
        )
        for turn in turns
    ]
    groups = server.sample(source, requests)
    return [[Answer(each.ids, logprobs=each.logprobs) for each in group] for group in groups]


def check_vllm(config: VllmConfig, training: OnPolicyConfig, request: EstimateRequest) -> Findings:
    """Return the warnings of a job that samples with vLLM; raises ConfigError if it cannot run the policy."""
    sizes = config_at(request.origins.get("checkpoint"), is_tuned=True)
    if sizes is not None:
        seq_len = max_tokens_at(request.origins.get("examples"))[0] + training.max_answer_tokens
        with naming_job(request.job):
            check_model(sizes, seq_len=seq_len, num_gpus=max(1, int(request.gpus)), job=request.job)
    warnings = []
    program = shlex.split(config.command)[0]
    if not shutil.which(program):
        warnings.append(
            f"there is no program {program} on this machine; unless the nodes have it: "
            f"--set jobs.{request.job}.config.vllm.command=PATH"
        )
    if not request.gpus:
        warnings.append(f"vLLM's usual build needs a GPU: --set jobs.{request.job}.resources.gpus=1")
    return Findings(warnings=tuple(warnings))


def _may_be_memory(folder: str) -> bool:
    """Return whether a folder's files may count as a task's memory, as on compute nodes without a disk."""
    return (
        not folder or any(map(PurePath(folder).is_relative_to, _NODE_FOLDERS)) or system.is_in_memory(folder)
    )


def estimate_vllm(config: VllmConfig, training: OnPolicyConfig, request: EstimateRequest) -> JobEstimate:
    """Estimate the memory of a server's weights; vLLM gives the rest of its GPUs to the KV cache."""
    try:
        sizes = sizes_at(request.origins.get("checkpoint"))
    except TokenmillError as error:  # the job that reads the input reports it in full
        return JobEstimate.unknown(problem_text(error))
    num_gpus = int(request.gpus)
    if sizes is None or not num_gpus:
        return JobEstimate(tables=(), values={})
    weights_bytes = sizes.num_parameters * (4 if training.dtype == "float32" else 2)
    rows = (
        ("tensor parallel GPUs of a server", str(num_gpus)),
        ("weights on a GPU, GiB", gib(weights_bytes // num_gpus)),
        ("weights that a task writes to vllm.weights_folder in every step, GiB", gib(weights_bytes)),
    )
    host_bytes = _HOST_BYTES + num_gpus * _HOST_BYTES_PER_GPU
    if _may_be_memory(config.weights_folder):
        host_bytes += weights_bytes
    estimate = JobEstimate(
        tables=(EstimateTable(title="vLLM", columns=("what", "value"), rows=rows),),
        values={"weights_bytes": weights_bytes},
        host_bytes={request.job: host_bytes},
    )
    limit = int(_MAX_WEIGHTS_SHARE * request.hardware.memory_bytes)
    is_shrunk = {"--quantization", "-q", "--cpu-offload-gb"} & set(config.flags)
    if not limit or is_shrunk or weights_bytes <= num_gpus * limit:
        return estimate
    refused = ConfigError(
        "the policy does not fit into the GPUs of a vLLM server",
        where="resources.gpus",
        expected=f"at most {gib(limit)} GiB of weights on a GPU of {request.hardware.name}",
        got=f"{gib(weights_bytes // num_gpus)} GiB",
        fix=f"--set jobs.{request.job}.resources.gpus={1 << (weights_bytes // limit).bit_length()}",
    )
    return replace(estimate, problem=problem_text(refused), is_certain=True, error=refused)
