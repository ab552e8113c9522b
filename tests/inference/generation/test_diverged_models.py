"""Logits that are not finite end a request with one error on every path, and end no other request."""

import functools
import math
from dataclasses import replace

import pytest
import torch
from fastapi.testclient import TestClient
from small_service import make_service

from tokenmill.errors import InputError
from tokenmill.inference.api.scores import score_prompt
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.next_tokens import SequenceStep, sample_on_device, sample_on_host
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.inference.speculative.medusa import MedusaDraft, MedusaHeads
from tokenmill.inference.speculative.speculation import DraftTokens
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.serving.app import make_app

GREEDY = SamplingConfig()
SAMPLED = SamplingConfig(temperature=1.0, top_k=5, top_p=0.9)
greedy_and_sampled = pytest.mark.parametrize("sampling", [GREEDY, SAMPLED], ids=["greedy", "sampled"])


def build_engine(broken="", row=slice(None), **options):
    """A small model in which the rows of the parameter ``broken`` are NaN."""
    model = Transformer(replace(preset("test", 97), tied_embeddings=False))
    for number, parameter in enumerate(model.parameters()):
        torch.nn.init.normal_(parameter, 0.1, 0.3, generator=torch.Generator().manual_seed(number))
    if broken:
        model.get_parameter(broken).data[row] = math.nan
    return Engine(model, EngineConfig(device="cpu", seq_len=64, cache_tokens=128, **options))


def generate(batcher, *prompts, **options):
    sequences = [batcher.add(TextRequest(name="r7", ids=ids, max_new_tokens=4, **options)) for ids in prompts]
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()
    return sequences


ENGINES = {"numba": {}, "int4": {"weights": "int4"}, "eager": {"dtype": "float64"}}
DRAFTS = {
    "ngram": lambda engine: NgramDraft(2),
    "model": lambda engine: ModelDraft(build_engine("norm.weight"), 2),
    "medusa": lambda engine: MedusaDraft(engine, MedusaHeads(2, engine.model.config.hidden_size), 2),
}


@pytest.mark.not_quick
@greedy_and_sampled
@pytest.mark.parametrize("path", [*ENGINES, *DRAFTS])
def test_generation_with_nan_logits_raises_an_error_that_names_the_request(path, sampling):
    engine = build_engine("norm.weight", **ENGINES.get(path, {}))
    batcher = Batcher(engine, draft=DRAFTS[path](engine) if path in DRAFTS else None)
    with pytest.raises(InputError, match=r"not finite.*\n.*r7\n.*diverged"):
        generate(batcher, (1, 2, 1, 2), sampling=sampling)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")
def test_compiled_decoding_with_nan_logits_raises_input_error(monkeypatch):
    monkeypatch.setattr(torch, "compile", functools.partial(torch.compile, backend="eager"))
    with pytest.raises(InputError, match="not finite"):
        generate(Batcher(build_engine("norm.weight", compile=True)), (1,))


def test_prompt_scoring_with_nan_logits_raises_input_error():
    with pytest.raises(InputError, match=r"not finite\n.*nan for token 1"):
        score_prompt(build_engine("norm.weight"), (1, 2, 3), 0)


@greedy_and_sampled
@pytest.mark.parametrize(
    ("logits", "is_usable"),
    [
        ([0.0, 9.0, math.nan], False),
        ([0.0, math.inf, 1.0], False),
        ([-math.inf] * 3, False),
        ([-math.inf, 1.0, -math.inf], True),
    ],
)
def test_host_and_device_samplers_reject_the_same_non_finite_logits(logits, is_usable, sampling):
    on_device = functools.partial(sample_on_device, group=build_engine().model.layout.model)
    outcomes = []
    for sample in (sample_on_host, on_device):
        sequence = SequenceState(TextRequest(name="r7", ids=(0,), max_new_tokens=1, sampling=sampling))
        try:
            sample(SequenceStep.of([(sequence, DraftTokens())], 8), torch.tensor([logits]))
            outcomes.append(sequence.ids)
        except InputError as error:
            outcomes.append(str(error))
    assert outcomes[0] == outcomes[1]
    assert (outcomes[0] == [1]) == is_usable


@pytest.mark.parametrize("path", ["numba", "eager"])
def test_nans_in_the_kv_cache_of_one_sequence_do_not_affect_other_sequences(path):
    """The broken sequence has the first slot, and the others differ in length, so one is padded."""
    engine = build_engine("embed.weight", row=96, **ENGINES[path])
    healthy = (1, 2), (3, 4, 5, 6, 7)
    broken, *others = generate(Batcher(engine), (96, 1), *healthy, is_isolated=True)
    assert (broken.finish_reason, broken.ids) == ("error", [])
    assert [each.ids for each in others] == [generate(Batcher(engine), ids)[0].ids for ids in healthy]
    assert [each.finish_reason for each in others] == ["length"] * 2


@pytest.mark.parametrize("sampling", [GREEDY, SamplingConfig(temperature=1.0, top_k=1)])
@pytest.mark.parametrize("is_on_host", [True, False])
def test_draft_model_with_nan_logits_does_not_change_the_generated_tokens(
    sampling, is_on_host, monkeypatch, caplog
):
    engine = build_engine()
    [plain] = generate(Batcher(engine), (1, 2, 3))
    for module in ("generation.batching", "speculative.drafts"):
        monkeypatch.setattr(f"tokenmill.inference.{module}.uses_gpu", lambda _: not is_on_host)
    batcher = Batcher(engine, draft=ModelDraft(build_engine("norm.weight"), 2))
    assert generate(batcher, (1, 2, 3), sampling=sampling)[0].ids == plain.ids
    assert caplog.text.count("omit --draft") == is_on_host


@pytest.mark.not_quick
@pytest.mark.parametrize("options", [{}, {"echo": True, "logprobs": 0, "max_tokens": 0}], ids=["new", "echo"])
def test_server_returns_an_error_for_nan_logits_and_keeps_serving(options):
    service = make_service()
    weight = service.model.engine.model.norm.weight
    healthy = weight.clone()
    body = {"prompt": "the cat sat", "max_tokens": 2, "temperature": 0, **options}
    with TestClient(make_app(service)) as client:
        weight.fill_(math.nan)
        response = client.post("/v1/completions", json=body)
        assert response.status_code >= 500
        assert "not finite" in response.json()["error"]["message"]
        weight.copy_(healthy)
        assert client.post("/v1/completions", json=body).status_code == 200
