"""The decoder and the sampler of GPUs, run on CPU tensors, give the CPU's tokens and log-probabilities."""

import gc
import weakref

import numpy as np
import pytest
import torch
from decoded_models import MODELS, SAMPLINGS, VOCAB, engine_of, generated

from tokenmill.errors import InputError
from tokenmill.inference.api.scores import score_between_steps, score_prompt
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.inference.speculative.medusa import MedusaDraft, MedusaHeads


@pytest.fixture
def as_on_a_gpu(monkeypatch):
    def switch():
        monkeypatch.setattr("tokenmill.inference.generation.paged_model.GPU_TYPES", ("cpu",))
        monkeypatch.setattr("tokenmill.inference.gpu.attention.MAX_GATHERED_KEYS", 50)
        monkeypatch.setattr("tokenmill.inference.gpu.sampling.MAX_SAMPLED_LOGITS", 2 * VOCAB)
        monkeypatch.setattr("tokenmill.inference.generation.batching.sample_on_host", None)

    return switch


@pytest.mark.parametrize("model", MODELS)
def test_gpu_decode_path_on_cpu_tensors_matches_the_cpu_path_for_every_model_kind(model, as_on_a_gpu):
    engine = engine_of(MODELS[model])
    exact, logprobs = generated(engine)
    as_on_a_gpu()
    assert generated(engine) == (exact, pytest.approx(logprobs, abs=1e-9))


@pytest.mark.gpu
@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU")
@pytest.mark.parametrize("model", MODELS)
def test_decoding_on_a_real_gpu_matches_cpu_tokens_and_logprobs(model):
    exact, logprobs = generated(engine_of(MODELS[model]))
    engine = engine_of(MODELS[model], device="cuda", dtype="float32")
    assert generated(engine) == (exact, pytest.approx(logprobs, abs=1e-3))


@pytest.mark.parametrize("kind", ["ngram", "model", "medusa", "typical"])
def test_gpu_decode_path_matches_the_cpu_path_for_every_speculative_draft_kind(kind, as_on_a_gpu):
    engine = engine_of(MODELS["window"])
    draft = MedusaDraft(
        engine, MedusaHeads(3, engine.model.config.hidden_size).double(), 12, is_typical=kind == "typical"
    )
    if kind in ("ngram", "model"):  # the smaller model's context is shorter than the sequences
        draft = NgramDraft(3) if kind == "ngram" else ModelDraft(engine_of({}, noise=0.02, seq_len=8), 3)
    exact, logprobs = generated(engine, draft)
    assert exact[2] > 0
    as_on_a_gpu()
    assert generated(engine, draft) == (exact, pytest.approx(logprobs, abs=1e-9))


@pytest.mark.parametrize("model", ["window", "mamba"])
def test_scoring_a_prompt_between_decode_steps_does_not_change_running_sequences(model, as_on_a_gpu):
    engine, ids, found = engine_of(MODELS[model]), [*range(VOCAB)] * 2, []
    expected = [score.logprob for score in score_prompt(engine, ids, 0)]
    as_on_a_gpu()
    for scores_at in (None, 4):
        batcher = Batcher(engine)
        texts = [batcher.add(TextRequest(name="", ids=(n, 3) * 17, max_new_tokens=6)) for n in range(3)]
        for step in range(15):
            if step == scores_at:
                assert [score.logprob for score in score_between_steps(batcher, ids, 0)] == pytest.approx(
                    expected
                )
            batcher.step()
        assert bool(batcher.num_preempted) == bool(scores_at)
        found.append([text.ids for text in texts])
    assert found[0] == found[1]


def test_gpu_sampler_reports_a_wrong_size_token_mask_and_nan_logits(as_on_a_gpu):
    as_on_a_gpu()
    batcher = Batcher(engine_of({}))
    text = batcher.add(
        TextRequest(name="a", ids=(1, 2), max_new_tokens=2, allowed=lambda _: np.ones(3, bool))
    )
    with pytest.raises(InputError, match="37 values"):
        batcher.step()
    batcher.cancel(text)
    batcher.engine.model.norm.weight[0] = float("nan")
    batcher.add(TextRequest(name="b", ids=(1, 2), max_new_tokens=2, sampling=SAMPLINGS[3], num_top=1))
    with pytest.raises(InputError, match="not finite"):
        batcher.step()


@pytest.mark.parametrize("closes", [False, True])
def test_batcher_frees_its_kv_cache_without_the_garbage_collector(closes, as_on_a_gpu):
    as_on_a_gpu()
    batcher = Batcher(engine_of({}))
    text = batcher.add(TextRequest(name="", ids=(1, 2), max_new_tokens=5))
    batcher.step()
    keys = weakref.ref(batcher._model._memory._layers[0][0])
    gc.disable()
    try:
        batcher = batcher.close() or batcher if closes else None
        assert keys() is None
    finally:
        gc.enable()
    if closes:
        assert (text.finish_reason, batcher.step()) == ("cancelled", [])
        with pytest.raises(InputError, match="closed"):
            batcher.add(text.request)
