"""The command ``vllm`` of a wheel, with transformers on the CPU in the place of its GPU worker.

The parser, the HTTP server, the scheduler and the processing of outputs are vLLM's own. Its models, kernels,
KV cache, sampler and weight loader are not used.
"""

import sys
from typing import Any

import numpy as np
import torch
import vllm.platforms
from transformers import AutoModelForCausalLM
from vllm.platforms.cpu import CpuPlatform


class PlainPlatform(CpuPlatform):
    """A platform without compiled code."""

    @classmethod
    def check_and_update_config(cls, vllm_config: Any) -> None:
        """Choose the worker below."""
        vllm_config.parallel_config.worker_cls = "__main__.Worker"
        vllm_config.scheduler_config.async_scheduling = False

    @classmethod
    def update_block_size_for_backend(cls, vllm_config: Any) -> None:
        """Do nothing, since there is no attention backend."""


vllm.platforms.current_platform = PlainPlatform()  # before the modules below read it

from vllm.entrypoints.cli.main import main  # noqa: E402
from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput  # noqa: E402
from vllm.v1.worker.worker_base import CompilationTimes, WorkerBase  # noqa: E402


class Worker(WorkerBase):
    """A worker that runs every sequence from its start for each token."""

    def init_device(self) -> None:
        """Begin without sequences."""
        self._sequences: dict[str, tuple[list[int], float, torch.Generator]] = {}

    def load_model(self) -> None:
        """Read the folder of the command line."""
        self.reload_weights(self.model_config.model)

    def reload_weights(self, weights_path: str) -> None:
        """Read a folder."""
        self._model = AutoModelForCausalLM.from_pretrained(weights_path, dtype=self.model_config.dtype)

    def get_supported_tasks(self) -> tuple[str, ...]:
        """Return the one task."""
        return ("generate",)

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        """Return no layer."""
        return {}

    def initialize_from_config(self, _: Any) -> None:
        """Do nothing, since there is no KV cache."""

    def reset_encoder_cache(self) -> None:
        """Do nothing, since there is no encoder."""

    def compile_or_warm_up_model(self) -> CompilationTimes:
        """Compile nothing."""
        return CompilationTimes(0.0, 0.0)

    def execute_model(self, scheduler_output: Any) -> ModelRunnerOutput:
        """Sample a token for each scheduled sequence."""
        for new in scheduler_output.scheduled_new_reqs:
            options = new.sampling_params
            # Any other value would make vLLM's sampler leave the policy's distribution.
            assert (options.top_p, options.top_k, options.min_p) == (1, 0, 0), options
            assert (options.presence_penalty, options.frequency_penalty) == (0, 0), options
            assert (options.repetition_penalty, options.min_tokens) == (1, 0), options
            generator = torch.Generator().manual_seed(options.seed)
            self._sequences[new.req_id] = (list(new.prompt_token_ids), options.temperature, generator)
        names = list(scheduler_output.num_scheduled_tokens)
        sampled = [self._sample(*self._sequences[name]) for name in names]
        ids = [[token] for token, _ in sampled]
        logprobs = np.array([[logprob] for _, logprob in sampled], dtype=np.float32)
        scores = LogprobsLists(np.array(ids), logprobs, np.ones(len(ids), dtype=int))
        return ModelRunnerOutput(req_ids=names, sampled_token_ids=ids, logprobs=scores if ids else None)

    @torch.no_grad()
    def _sample(self, ids: list[int], temperature: float, generator: torch.Generator) -> tuple[int, float]:
        logits = self._model(torch.tensor([ids])).logits[0, -1].float()
        modes = {"raw_logprobs": logits, "processed_logprobs": logits / temperature}
        ids.append(int(torch.multinomial((logits / temperature).softmax(-1), 1, generator=generator)))
        return ids[-1], float(modes[self.model_config.logprobs_mode].log_softmax(-1)[ids[-1]])


if __name__ == "__main__":
    sys.exit(main())
