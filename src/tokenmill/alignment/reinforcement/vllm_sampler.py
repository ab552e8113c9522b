"""Use a vLLM server as the sampler in a task of the ``rollouts`` job.

This module also has the checks and the memory estimate that ``tokenmill plan`` makes for such a job.
"""

import shlex
import shutil
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import replace
from pathlib import PurePath

import torch

from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.planning.fit import gib
from tokenmill.alignment.planning.origins import max_tokens_at, sizes_at
from tokenmill.alignment.reinforcement.multi_turn.episode_pool import Turn
from tokenmill.alignment.reinforcement.on_policy_config import OnPolicyConfig
from tokenmill.alignment.reinforcement.sampling import SampleRequest, run_episodes
from tokenmill.base import system
from tokenmill.errors import ConfigError, EndpointError, TokenmillError
from tokenmill.executors.planning.estimate import (
    EstimateRequest,
    EstimateTable,
    Findings,
    JobEstimate,
    problem_text,
)
from tokenmill.inference.generation.sampling import uniform
from tokenmill.inference.vllm_config import VllmConfig, check_model
from tokenmill.inference.vllm_server import SampledTokens, TokenRequest, VllmServer
from tokenmill.models.checkpoint.tensor_files import Checkpoint
from tokenmill.models.origins import config_at, naming_job
from tokenmill.parallel.collectives import alone
from tokenmill.tokens.tokenizer import Tokenizer

# Host memory for the export and vLLM's frontend, and for each worker. Both are allowances, not measurements.
_HOST_BYTES = 16_000_000_000
_HOST_BYTES_PER_GPU = 8_000_000_000
_MAX_WEIGHTS_SHARE = 0.9  # of a GPU's memory; vLLM takes about this much by default, including its KV cache
_NODE_FOLDERS = ("/dev/shm", "/run", "/tmp", "/var/tmp")  # noqa: S108 - only compared
_POLL_SECONDS = 0.01


def sample_with_vllm(
    server: VllmServer,
    source: Checkpoint,
    request: SampleRequest,
    numbers: range,
    tokenizer: Tokenizer | None,
) -> list[Example]:
    """Sample answers to the prompts ``numbers`` with vLLM, from the weights of the checkpoint ``source``."""
    if not numbers:
        return []
    if not request.environment:
        turns = request.list_turns(numbers)
        groups = server.sample(source, [_build_request(request, turn, request.num_samples) for turn in turns])
        return [
            Example(tuple(turn.ids), [Answer(sample.ids, logprobs=sample.logprobs) for sample in group])
            for turn, group in zip(turns, groups, strict=True)
        ]
    threads = ThreadPoolExecutor(server.num_connections)
    try:
        sampler = _VllmSampler(server, source, request, threads)
        return run_episodes(sampler, request, numbers, tokenizer, alone(torch.device("cpu")), server.seq_len)
    finally:
        threads.shutdown(wait=False, cancel_futures=True)
        server.log_output()


class _VllmSampler:
    """Samples turns as concurrent requests to vLLM.

    If the server is lost, the requests that were in flight are sent again to its replacement.
    """

    def __init__(
        self, server: VllmServer, source: Checkpoint, request: SampleRequest, threads: ThreadPoolExecutor
    ) -> None:
        self._server = server
        self._source = source
        self._request = request
        self._threads = threads
        self._open: dict[Future[list[SampledTokens]], Turn] = {}
        self._unsent: list[Turn] = []
        self._num_restarts = 0

    def advance(self, new: Sequence[Turn]) -> dict[str, Answer]:
        self._unsent += new
        self._server.start(self._source)
        try:
            self._server.load(self._source)
            for turn in self._unsent:
                token_request = _build_request(self._request, turn, 1)
                self._open[self._threads.submit(self._server.complete, token_request)] = turn
            self._unsent = []
            done = wait(self._open, _POLL_SECONDS, FIRST_COMPLETED).done
            samples = {future: future.result()[0] for future in done}
        except EndpointError as error:
            self._server.discard(error, self._num_restarts)
            self._num_restarts += 1
            for future in self._open:
                future.cancel()
            self._unsent += self._open.values()
            self._open = {}
            return {}
        if samples:
            self._num_restarts = 0
        return {
            self._open.pop(future).name: Answer(ids, logprobs=logprobs)
            for future, (ids, logprobs) in samples.items()
        }


def _build_request(request: SampleRequest, turn: Turn, num_samples: int) -> TokenRequest:
    return TokenRequest(
        ids=turn.ids,
        num_samples=num_samples,
        max_new_tokens=turn.max_new_tokens,
        temperature=request.temperature,
        stop_ids=request.stop_ids,
        # vLLM gives sample k the seed + k, so the seeds of two prompts must be far apart.
        seed=int(uniform(request.seed, turn.name, 0) * (1 << 52)),
    )


def check_vllm(config: VllmConfig, training: OnPolicyConfig, request: EstimateRequest) -> Findings:
    """Check that vLLM can run the policy, and return any warnings.

    Raises:
        ConfigError: vLLM cannot run this model.
    """
    sizes = config_at(request.origins.get("checkpoint"), is_tuned=True)
    if sizes is not None:
        seq_len = max_tokens_at(request.origins.get("examples"))[0] + training.max_answer_tokens
        with naming_job(request.job):
            check_model(sizes, seq_len=seq_len, num_gpus=max(1, int(request.gpus)), job=request.job)
    warnings = []
    program = shlex.split(config.command)[0]
    if not shutil.which(program):
        warnings.append(
            f"the program {program} was not found on this machine; unless the compute nodes have it: "
            f"--set jobs.{request.job}.config.vllm.command=PATH"
        )
    if not request.gpus:
        warnings.append(f"vLLM's usual build needs a GPU: --set jobs.{request.job}.resources.gpus=1")
    return Findings(warnings=tuple(warnings))


def _may_be_memory(folder: str) -> bool:
    """Return whether files in a folder may count as a task's memory, as on nodes without a disk."""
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
        ("tensor parallel GPUs per server", str(num_gpus)),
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
    shrinking_flags = {"--quantization", "-q", "--cpu-offload-gb"} & set(config.flags)
    if not limit or shrinking_flags or weights_bytes <= num_gpus * limit:
        return estimate
    refused = ConfigError(
        "the policy does not fit into the GPUs of a vLLM server",
        where="resources.gpus",
        expected=f"at most {gib(limit)} GiB of weights on a GPU of {request.hardware.name}",
        got=f"{gib(weights_bytes // num_gpus)} GiB",
        fix=f"--set jobs.{request.job}.resources.gpus={1 << (weights_bytes // limit).bit_length()}",
    )
    return replace(estimate, problem=problem_text(refused), is_certain=True, error=refused)
