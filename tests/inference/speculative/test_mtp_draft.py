"""Drafting with MTP layers: the draft tokens are those of the training forward, and no output changes."""

import itertools
from dataclasses import replace

import pytest
import torch
from decoded_models import MODELS, VOCAB, engine_of, generated

from tokenmill.errors import ConfigError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.pages import PAGE_SIZE
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.speculative import mtp
from tokenmill.inference.speculative.mtp import MtpDraft
from tokenmill.inference.stored_weights import load_mtp_layers, whole_tensors
from tokenmill.models.transformer import Transformer

KINDS = {name: options for name, options in MODELS.items() if name not in ("delta net", "mamba")}
KINDS["scaled"] = {"embedding_factor": 3.0, "logit_divisor": 2.0, "norm_adds_one": True, "norm_eps": 0.1}
KINDS["untied"] = {"tied_embeddings": False}
SHARED = tuple(range(3, 3 + 2 * PAGE_SIZE))
# The prompts share two pages but differ in the tokens right after them, which the MTP layers read there.
PROMPTS = [(*SHARED, 1, 2, 3), (*SHARED, 1, 2, 4), (*SHARED, 1, 5, 3), (*SHARED, 2), (7,), (*SHARED, 1, 2, 3)]


def build(options, depth, dtype="float64"):
    """Return a model with MTP layers, the engine of that model without them, and their draft."""
    whole = engine_of({**options, "num_mtp_layers": depth}).model
    tensors = {name: value.clone() for name, value in whole.state_dict().items()}
    decoder = {name: value for name, value in tensors.items() if not name.startswith("mtp.")}
    model = Transformer.from_tensors(replace(whole.config, num_mtp_layers=0), decoder)
    engine = Engine(model, EngineConfig(dtype=dtype, seq_len=128, batch_tokens=24, cache_tokens=112))
    layers = load_mtp_layers(engine.model, depth, whole_tensors(tensors.items()))
    return whole, engine, MtpDraft(engine, layers, 4)


@torch.inference_mode()
def draft_without_a_cache(model, ids, count):
    """Return the logits of ``count`` draft tokens, from the forward pass that training uses."""
    tokens = list(ids)
    hidden = model(torch.tensor([tokens[:-1]]))
    last_depth = len(model.mtp) - 1
    logits = []
    for number in range(count):
        depth = min(number, last_depth)
        output = model.forward_mtp(
            depth, hidden, torch.tensor([tokens[depth + 1 :]]), model.build_context(hidden)
        )
        logits.append(model.logits(output[0, -1]))
        tokens.append(int(logits[-1].argmax()))
        hidden = output if number < last_depth else torch.cat([hidden, output[:, -1:]], dim=1)
    return logits


def correct_some_drafts(draft, outputs):
    """Replace most draft tokens by the right ones, since those of random weights are seldom accepted.

    ``outputs`` holds the new tokens of each request, whose name is its index.
    """
    guess = draft.guess

    def correct(entry, tokens):
        right = outputs[int(entry.text.request.name)][len(entry.text.ids) :]
        return replace(tokens, ids=tuple(right[: len(tokens.ids)])) if entry.end % 3 else tokens

    draft.guess = lambda planned: [*map(correct, planned, guess(planned))]


def generate_prompts(batcher):
    """Continue ``PROMPTS``, with drafting paused for four of every eight steps."""
    requests = [TextRequest(name=str(index), ids=ids, max_new_tokens=20) for index, ids in enumerate(PROMPTS)]
    texts = [*map(batcher.add, requests)]
    steps = itertools.count()
    while batcher.num_waiting or batcher.num_growing:
        batcher.is_drafting = next(steps) % 8 > 3
        batcher.step()
    return [text.ids for text in texts]


def check_draft_logits(options, depth, dtype, monkeypatch):
    """Compare every draft's logits in a batch with shared pages, chunked prefills, preemption and pauses."""
    whole, engine, draft = build(options, depth, dtype)
    logits_by_draft = {}
    append_greedy = mtp._append_greedy
    run_layers = draft._draft
    num_compared = 0

    def record(output, drafts):
        for logits, tokens in zip(output.logits, drafts, strict=True):
            logits_by_draft.setdefault(id(tokens), []).append(logits.double())
        append_greedy(output, drafts)

    def compare(counts):
        nonlocal num_compared
        logits_by_draft.clear()
        drafts = run_layers(counts)
        for sequence, tokens in drafts.items():
            expected = draft_without_a_cache(whole, sequence.all_ids(), len(tokens))
            tolerance = 1e-9 if dtype == "float64" else 1e-3
            torch.testing.assert_close(logits_by_draft[id(tokens)], expected, atol=tolerance, rtol=0)
            num_compared += len(tokens) > depth
        return drafts

    monkeypatch.setattr(mtp, "_append_greedy", record)
    monkeypatch.setattr(draft, "_draft", compare)
    counts = itertools.cycle([4, 1, 3, 2, 4])
    monkeypatch.setattr(draft, "_choose_count", lambda entry: min(next(counts), entry.num_guesses))
    plain = generate_prompts(Batcher(engine))
    correct_some_drafts(draft, plain)
    batcher = Batcher(engine, draft=draft, clock=None)
    assert generate_prompts(batcher) == plain
    assert batcher.num_preempted > 0
    assert batcher.num_guessed > 5
    assert num_compared > 3  # drafts in which the last layer has continued from its own states
    return draft


@pytest.mark.not_quick
@pytest.mark.parametrize(("depth", "path"), [(1, "cpu"), (2, "eager"), (3, "gpu")])
def test_draft_logits_match_the_training_forward(depth, path, monkeypatch):
    if path == "gpu":
        monkeypatch.setattr("tokenmill.inference.generation.paged_model.GPU_TYPES", ("cpu",))
    draft = check_draft_logits(KINDS["scaled"], depth, "float32" if path == "cpu" else "float64", monkeypatch)
    assert (draft._models[0]._cpu is not None) == (path == "cpu")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["cpu", "eager", "gpu"])
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "longrope"])
def test_draft_logits_match_the_training_forward_for_every_model_kind(kind, path, monkeypatch):
    if path == "gpu":
        monkeypatch.setattr("tokenmill.inference.generation.paged_model.GPU_TYPES", ("cpu",))
    check_draft_logits(KINDS[kind], 2, "float32" if path == "cpu" else "float64", monkeypatch)


@pytest.mark.slow_except("experts")
@pytest.mark.parametrize("kind", KINDS)
def test_greedy_and_sampled_outputs_equal_those_without_a_draft(kind):
    _, engine, draft = build(KINDS[kind], 1)
    (*plain, _), plain_logprobs = generated(engine)
    correct_some_drafts(draft, plain[0])
    (*drafted, num_accepted), logprobs = generated(engine, draft)
    assert drafted[0] == plain[0]
    assert logprobs == pytest.approx(plain_logprobs, abs=1e-9)
    assert num_accepted > 0


def test_draft_grows_while_its_tokens_are_accepted():
    """Without its output layer's weights, the model and its MTP layer both always predict token 0."""
    _, engine, draft = build(KINDS["untied"], 1)
    engine.model.head.weight.zero_()
    batcher = Batcher(engine, draft=draft, clock=None)
    text = batcher.add(TextRequest(name="", ids=(1, VOCAB - 1), max_new_tokens=30))
    lengths = []
    for _ in range(6):
        batcher.step()
        lengths.append(len(text.ids))
    assert lengths == [1, 3, 6, 10, 15, 20]
    assert batcher.acceptance_rate == 1


def test_model_with_recurrent_layers_cannot_draft():
    with pytest.raises(ConfigError, match="cannot be rolled back"):
        build(MODELS["delta net"], 1)
