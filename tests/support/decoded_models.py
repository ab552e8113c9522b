"""Small engines of every kind of model, and a batch that they generate."""

from dataclasses import replace

import numpy as np
import torch
from gemma4_options import GEMMA4

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sampling import Penalties, SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer

VOCAB = 37
LONGROPE = {
    "rope_scaling": "longrope",
    "rope_factor": 4.0,
    "rope_original_seq_len": 24,
    "rope_short_factors": tuple(np.linspace(1, 2, preset("test", VOCAB).head_dim // 2).tolist()),
    "rope_long_factors": tuple(np.linspace(1, 9, preset("test", VOCAB).head_dim // 2).tolist()),
}
MODELS = {
    "dense": {},
    "window": {"sliding_window": 5, "full_layers": (0,), "window_rope_theta": 100.0},
    "soft cap and sinks": {"attention_soft_cap": 3.0, "attention_sinks": True},
    "gemma4": GEMMA4,
    "longrope": LONGROPE,
    "gpt": {"norm_kind": "layer", "gated_mlp": False, "parallel_residual": True, "learned_positions": 128},
    "latent": {"latent": {"rank": 8, "value_dim": 6}, "rope_dim": 4, "num_kv_heads": 4, "num_heads": 4},
    "experts": {"experts": {"num_experts": 4, "num_active": 2, "intermediate_size": 8}},
    "delta net": {
        "delta_net": {"num_heads": 4, "num_key_heads": 2, "key_dim": 6, "value_dim": 4},
        "attention_layers": (1,),
        "attention_gate": True,
    },
    "mamba": {"mamba": {"num_heads": 4, "head_dim": 4, "state_size": 4}, "attention_layers": (1,)},
}
SAMPLINGS = (
    SamplingConfig(),
    SamplingConfig(temperature=0.7, seed=1),
    SamplingConfig(temperature=1.3, top_k=5, seed=2),
    SamplingConfig(temperature=1.0, top_p=0.8, seed=3),
    SamplingConfig(temperature=0.5, top_k=9, top_p=0.6, seed=4),
)


def engine_of(options, *, noise=0.0, seq_len=100, device="cpu", dtype="float64"):
    model = Transformer(replace(preset("test", VOCAB), **options)).requires_grad_(False)
    for number, parameter in enumerate(model.parameters()):
        parameter.normal_(0.1, 0.3 + noise, generator=torch.Generator().manual_seed(number))
    config = EngineConfig(device=device, dtype=dtype, seq_len=seq_len, batch_tokens=40, cache_tokens=144)
    return Engine(model, config)


def allowed(ids):
    return None if len(ids) % 4 == 3 else (np.arange(VOCAB) + sum(ids)) % 5 > 0


def generated(engine, draft=None):
    with Batcher(engine, draft=draft, clock=None) as batcher:
        texts = [
            batcher.add(
                TextRequest(
                    name=str(number),
                    ids=((5, 6, 7) * 20)[:length],
                    max_new_tokens=10,
                    sampling=SAMPLINGS[number % len(SAMPLINGS)],
                    num_top=(None, 0, 3, 1)[number % 4],
                    allowed=allowed if number % 3 == 2 else None,
                    score_temperature=1 + number / 4,
                    penalties=Penalties(presence=0.5, frequency=0.2, repetition=1.2)
                    if number in (2, 4)
                    else None,
                )
            )
            for number, length in enumerate((1, 20, 45, 31, 4, 12, 60))
        ]
        while batcher.num_waiting or batcher.num_growing:
            batcher.step()
    scores = [score for text in texts for score in text.scores]
    exact = [text.ids for text in texts], [id for score in scores for id, _ in score.top], batcher.num_guessed
    return exact, [value for score in scores for value in (score.logprob, *dict(score.top).values())]
