"""Small policies for a sampler's server, and the check of what it samples from them."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch

from tokenmill.config import values
from tokenmill.inference.vllm_server import SampledTokens, TokenRequest
from tokenmill.models.checkpoint import tensor_files
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.run_folder.files.checkpoint_index import State


def write_policy(
    folder: Path, seed: int, vocab_size: int = 320, experts: ExpertsConfig | None = None
) -> tensor_files.Checkpoint:
    """Write a Qwen3 of two layers with random weights, as a trainer publishes it."""
    sizes = replace(preset("pico", vocab_size), hidden_size=64, head_dim=16, num_layers=2)
    sizes = replace(sizes, intermediate_size=128, num_kv_heads=4, qk_norm="head", experts=experts)
    generator = torch.Generator().manual_seed(seed)
    boxes = {
        f"model.{name}": tensor_files.Box.whole(
            0.06 * torch.randn(each.shape, generator=generator) if each.ndim > 1 else torch.ones(each.shape)
        )
        for name, each in Transformer(sizes).state_dict().items()
    }
    extra = {"config": {"dtype": "float32", "seq_len": 64}}
    state = State(step=0, consumed_tokens=0, model=values.plain(sizes), extra=extra)
    tensor_files.write_index(str(folder), state, [tensor_files.write_shard(str(folder), 0, boxes)])
    return tensor_files.open_folder(str(folder))


@torch.no_grad()
def logprob_error(
    policy: tensor_files.Checkpoint, request: TokenRequest, samples: Sequence[SampledTokens]
) -> float:
    """Return the largest difference of the samples' log-probabilities from those of a plain forward pass."""
    model = Transformer.from_tensors(TransformerConfig(**policy.state.model), policy.tensors()).double()
    errors = []
    for sample in samples:
        ids = torch.tensor([[*request.ids, *sample.ids]])
        logprobs = (model.logits(model(ids[:, :-1])) / request.temperature).log_softmax(-1)
        expected = logprobs.gather(-1, ids[:, 1:, None]).flatten()[-len(sample.ids) :]
        errors.append(float((expected - torch.tensor(sample.logprobs)).abs().max()))
    return max(errors)
