"""Tests that compiled decoding uses a single graph and generates the same tokens as eager decoding."""

import functools
from dataclasses import replace

import pytest
import torch

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
GEMMA = {"sliding_window": 5, "full_layers": (0,), "attention_soft_cap": 3.0, "norms": "both"}


def written(options, config):
    model = Transformer(replace(preset("test", 97), **options))
    torch.manual_seed(0)
    for parameter in model.parameters():
        torch.nn.init.normal_(parameter, 0.1, 0.3)
    torch.compiler.reset()
    batcher = Batcher(Engine(model, config))
    texts = [
        batcher.add(TextRequest(name="", ids=tuple(range(length)), max_new_tokens=count, num_top=0))
        for length, count in ((1, 12), (60, 9), (17, 6), (3, 3), (30, 2))
    ]
    with torch.compiler.set_stance("fail_on_recompile"):
        while batcher.num_waiting or batcher.num_growing:
            batcher.step()
    return [text.ids for text in texts], [score.logprob for text in texts for score in text.scores]


def check(options, config):
    ids, logprobs = written(options, config)
    limit = 5e-4 if config.weights else 1e-4  # a packed model's output layer rounds its inputs to 16 bits
    assert written(options, replace(config, compile=True)) == (ids, pytest.approx(logprobs, abs=limit))


@pytest.mark.slow_except("options0-int4")
@pytest.mark.parametrize(("options", "weights"), [({}, "int4"), (GEMMA, "")])
def test_compiled_decoding_uses_one_graph_for_all_batch_sizes(options, weights, monkeypatch):
    calls = []

    def backend(graph, _):
        return lambda *inputs: calls.append(graph) or graph(*inputs)

    monkeypatch.setattr(torch, "compile", functools.partial(torch.compile, backend=backend))
    # the reference is torch's modules: the Numba decoder rounds the inputs of int4 layers
    monkeypatch.setattr("tokenmill.inference.generation.paged_model.cpu_decoder", lambda *_: None)
    check(options, EngineConfig(weights=weights))
    assert len(calls) >= 12
    assert len(set(calls)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("weights", ["", "nf4"])
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_decoding_with_real_torch_compile_matches_eager_decoding(device, weights):
    if device == "cuda" and not torch.cuda.is_available():
        pytest.skip("no GPU")
    check({}, EngineConfig(device=device, weights=weights))


def test_compiled_decoding_rejects_mamba_models():
    with pytest.raises(ConfigError, match="omit the option compile"):
        written({"mamba": {"num_heads": 4, "head_dim": 4, "state_size": 4}}, EngineConfig(compile=True))
