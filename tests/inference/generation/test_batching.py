"""Tests of continuous batching: a sequence's tokens do not depend on other sequences or on preemption."""

import itertools
import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from unittest import mock

import pytest
import torch

from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher, ScheduledSequence
from tokenmill.inference.generation.decoding import Prompt
from tokenmill.inference.generation.pages import PAGE_SIZE, Pages, page_keys
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.inference.speculative.speculation import DraftTokens
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer

DRAWN = SamplingConfig(temperature=1.0, seed=3, top_k=20, top_p=0.9)


def engine_of(*, noise: float = 0.0, window: int = 0, **options: int) -> Engine:
    config = preset("test", 97)
    model = Transformer(replace(config, sliding_window=window) if window else config)
    with torch.no_grad():
        for number, parameter in enumerate(model.parameters()):
            torch.nn.init.normal_(
                parameter, 0.1, 0.3 + noise, generator=torch.Generator().manual_seed(number)
            )
    return Engine(model, EngineConfig(dtype="float64", seq_len=200, batch_tokens=40, **options))


def prompts() -> Iterator[tuple[int, ...]]:
    """Some with a shared beginning, of whole pages and of parts."""
    draw = random.Random(1)
    base = [draw.randrange(97) for _ in range(40)]
    for _ in range(12):
        own = [draw.randrange(97) for _ in range(draw.randrange(1, 30))]
        yield tuple(base[: draw.choice([0, 17, 33, 40])] + own)


def finish(batcher: Batcher) -> None:
    while batcher.num_waiting or batcher.num_growing:
        batcher.step()


@pytest.mark.not_quick
@pytest.mark.parametrize("sampling", [SamplingConfig(), DRAWN], ids=["greedy", "drawn"])
@pytest.mark.parametrize("cache_tokens", [0, 150])
def test_continuous_batching_gives_the_same_tokens_as_static_generation(
    cache_tokens: int, sampling: SamplingConfig
) -> None:
    engine = engine_of(cache_tokens=cache_tokens)
    batcher, texts = Batcher(engine, max_rows=5), []
    for number, ids in enumerate(prompts()):
        request = TextRequest(name=f"{number}/0", ids=ids, max_new_tokens=20 + number, sampling=sampling)
        texts.append(batcher.add(request))
        for _ in range(number % 3):  # others are in the middle of their texts
            batcher.step()
    finish(batcher)
    assert (batcher.num_preempted > 0) == (cache_tokens > 0)
    asked = [Prompt(name=str(number), ids=text.request.ids) for number, text in enumerate(texts)]
    expected = engine_of().generate(asked, max_new_tokens=31, sampling=sampling)
    for number, (text, [alone]) in enumerate(zip(texts, expected, strict=True)):
        assert tuple(text.ids) == alone.ids[: 20 + number]
        assert text.finish_reason == "length"


def test_draft_model_may_have_a_smaller_vocabulary_than_the_target_model() -> None:
    engine = engine_of()
    smaller = Engine(Transformer(preset("test", 50)), engine.config)
    batcher = Batcher(engine, draft=ModelDraft(smaller, 2))
    text = batcher.add(TextRequest(name="a", ids=(3, 50, 96), max_new_tokens=8, sampling=SamplingConfig()))
    finish(batcher)
    [[plain]] = engine.generate(
        [Prompt(name="a", ids=(3, 50, 96))], max_new_tokens=8, sampling=SamplingConfig()
    )
    assert tuple(text.ids) == plain.ids


@pytest.mark.not_quick
@pytest.mark.parametrize("temperature", [0.0, 0.3])
@pytest.mark.parametrize("kind", ["ngram", "model"])
def test_speculative_decoding_output_is_independent_of_batching_and_draft_length(
    kind: str, temperature: float
) -> None:
    """With a drawn draft a text depends on the draft, but not on other texts, lost pages or its length."""
    engine, smaller = engine_of(cache_tokens=128), engine_of(noise=0.02)
    sampling = SamplingConfig(temperature=temperature, seed=3)

    def written(num_tokens: int, max_rows: int) -> tuple[list[list[int]], Batcher]:
        draft = NgramDraft(num_tokens) if kind == "ngram" else ModelDraft(smaller, num_tokens)
        batcher = Batcher(engine, max_rows=max_rows, draft=draft if num_tokens else None, clock=None)
        texts = [
            batcher.add(
                TextRequest(name=str(ids), ids=ids[-22:], max_new_tokens=14, sampling=sampling, num_top=1)
            )
            for ids in itertools.islice(prompts(), 4)
        ]
        finish(batcher)
        assert all(len(text.scores) == len(text.ids) == 14 for text in texts)
        return [text.ids for text in texts], batcher

    is_plain = kind == "ngram" or not temperature
    alone, _ = written(0 if is_plain else 1, max_rows=1)
    together, batcher = written(4, max_rows=5)
    assert together == alone
    assert batcher.num_guessed > 0 or temperature
    assert batcher.num_preempted > 0


@pytest.mark.parametrize(("min_confidence", "num_passes"), [(0.0, 3), (1.0, 1)])
def test_draft_model_stops_proposing_tokens_below_min_confidence(
    min_confidence: float, num_passes: int
) -> None:
    draft = ModelDraft(engine_of(), 3, min_confidence=min_confidence)
    batcher = Batcher(engine_of(), draft=draft, clock=None)
    batcher.add(TextRequest(name="a", ids=(1, 2), max_new_tokens=20))
    with mock.patch.object(draft._model, "forward", wraps=draft._model.forward) as forward:
        for _ in range(3):
            batcher.step()
    assert forward.call_count == batcher.num_guessed == 3 * num_passes


@pytest.mark.parametrize("num_prompt", range(PAGE_SIZE - 5, PAGE_SIZE))
def test_draft_model_fills_every_position_of_a_shareable_kv_cache_page(num_prompt: int) -> None:
    draft = ModelDraft(engine_of(), 2)
    batcher = Batcher(engine_of(), draft=draft, clock=None)
    text = batcher.add(TextRequest(name="a", ids=tuple(range(num_prompt)), max_new_tokens=20))
    while text.num_read < PAGE_SIZE:
        batcher.step()
    assert text.pages[0] == 0
    own, target = (each._model.settled_memory()._layers[0][0][:PAGE_SIZE] for each in (draft, batcher))
    torch.testing.assert_close(own, target)


@pytest.mark.not_quick
def test_sampled_tokens_do_not_depend_on_the_draft_confidence_threshold() -> None:
    texts, steps = set(), set()
    for min_confidence in (0.0, 0.05, 1.0):
        batcher = Batcher(
            engine_of(), draft=ModelDraft(engine_of(noise=0.02), 4, min_confidence=min_confidence), clock=None
        )
        text = batcher.add(TextRequest(name="a", ids=(1, 2), max_new_tokens=24, sampling=DRAWN))
        finish(batcher)
        texts.add(tuple(text.ids))
        steps.add(batcher.num_steps)
    assert len(texts) == 1 < len(steps)


class Oracle:
    """A draft that knows the continuations and hides them in a tree."""

    num_tokens = 5

    def __init__(self, known: dict[str, list[int]]) -> None:
        self.known = known

    def begin(self, num_pages: int, vocab_size: int) -> None:
        """Nothing to prepare."""

    def guess(self, planned: Sequence[ScheduledSequence]) -> list[DraftTokens]:
        found = []
        for each in planned:
            right = self.known[each.text.request.name][len(each.text.ids) :]
            if each.num_guesses < self.num_tokens or len(right) < 2:
                found.append(DraftTokens())
                continue
            wrong = [(token + 1) % 97 for token in right]
            ids = (wrong[0], right[0], wrong[1], wrong[1], right[1])
            found.append(DraftTokens(ids=ids, parents=(0, 0, 1, 2, 2)))
        return found


@pytest.mark.not_quick
@pytest.mark.parametrize("window", [0, 7])
def test_tree_speculation_gives_the_same_tokens_as_plain_decoding(window: int) -> None:
    engine = engine_of(window=window)

    def written(draft: Oracle | None) -> tuple[dict[str, list[int]], Batcher]:
        batcher = Batcher(engine, draft=draft, clock=None)
        texts = [
            batcher.add(TextRequest(name=str(ids), ids=ids, max_new_tokens=25))
            for ids in itertools.islice(prompts(), 3)
        ]
        finish(batcher)
        return {text.request.name: text.ids for text in texts}, batcher

    plain, _ = written(None)
    guessed, batcher = written(Oracle(plain))
    assert guessed == plain
    assert batcher.num_guessed > batcher.num_steps


def test_prefix_caching_avoids_recomputing_a_shared_prompt_prefix() -> None:
    engine, read = engine_of(), []
    engine.model.register_forward_pre_hook(lambda _, inputs: read.append(inputs[0].numel()))
    batcher, shared = Batcher(engine), tuple(range(3 * PAGE_SIZE))
    for last in (5, 6):
        batcher.add(TextRequest(name="", ids=(*shared, last), max_new_tokens=1))
        finish(batcher)
    assert sum(read) == len(shared) + 1 + 1


def test_sequence_waiting_for_a_shared_prefix_keeps_its_slot_and_blocks_no_other() -> None:
    batcher = Batcher(engine_of(), max_rows=4)
    texts = [
        batcher.add(TextRequest(name="", ids=(first,) * 18, max_new_tokens=9)) for first in (1, 1, 2, 2, 3)
    ]
    batcher.step()
    assert [len(text.ids) for text in texts] == [1, 0, 1, 0, 0]
    batcher.step()
    assert [len(text.ids) for text in texts] == [2, 1, 2, 1, 0]


@pytest.mark.parametrize(
    ("bounds", "expected"), [(None, 160), ((0, 33), 48), ((0, 999), 160), ((200, 64), 208)]
)
def test_kv_cache_size_is_clamped_to_cache_range(bounds: tuple[int, int] | None, expected: int) -> None:
    assert Batcher(engine_of(cache_tokens=160), cache_range=bounds).cache_tokens == expected


def test_sequence_ends_on_length_stop_token_callback_or_cancellation() -> None:
    batcher = Batcher(engine_of())

    def grown(**options: object) -> SequenceState:
        text = batcher.add(TextRequest(name="", ids=(1, 2, 3), max_new_tokens=9, **options))
        finish(batcher)
        return text

    ids = grown().ids
    assert len(ids) == 9
    stopped = grown(stop_ids=(ids[4],))
    assert (stopped.ids, stopped.finish_reason) == (ids[: ids.index(ids[4])], "eos_token")
    over = grown(is_over=lambda new: len(new) == 3)
    assert (over.ids, over.finish_reason) == (ids[:3], "stop")
    scored = grown(num_top=2)
    assert all(score.logprob == score.top[0][1] > score.top[1][1] for score in scored.scores)
    left = batcher.add(TextRequest(name="", ids=(1, 2), max_new_tokens=9))
    batcher.step()
    batcher.cancel(left)
    assert (left.finish_reason, batcher.num_growing) == ("cancelled", 0)


def test_batcher_rejects_empty_out_of_vocabulary_or_overlong_prompts_and_bad_sampling() -> None:
    batcher = Batcher(engine_of(cache_tokens=64))
    for ids, message in (((), "has no tokens"), ((99,), "not in the model"), ((1,) * 64, "does not fit")):
        with pytest.raises(InputError, match=message):
            batcher.add(TextRequest(name="a", ids=ids, max_new_tokens=1))
    sampling = SamplingConfig(temperature=-1)
    with pytest.raises(ConfigError, match="temperature"):
        batcher.add(TextRequest(name="a", ids=(1,), max_new_tokens=1, sampling=sampling))


def test_released_kv_pages_stay_in_the_prefix_cache_until_they_are_reused() -> None:
    pages, keys = Pages(3), page_keys(range(3 * PAGE_SIZE))
    first, second = pages.take(), pages.take()
    pages.name(first, keys[0])
    pages.name(second, keys[1])
    pages.release([first, second])
    assert pages.num_free == 3
    assert pages.find(keys) == [first, second]
    assert pages.num_free == 1
    pages.release([first, second])
    assert {pages.take() for _ in range(3)} == {0, 1, 2}
    assert pages.take() is None
    assert pages.find(keys) == []


MAMBA = {"mamba": {"num_heads": 4, "head_dim": 4, "state_size": 4}}
DELTA_NET = {"delta_net": {"num_heads": 4, "num_key_heads": 2, "key_dim": 6, "value_dim": 4}}


@pytest.mark.not_quick
@pytest.mark.parametrize(
    ("recurrent", "attention_layers"), [(MAMBA, ()), (MAMBA, (0,)), (MAMBA, (1,)), (DELTA_NET, (0,))]
)
@torch.inference_mode()
def test_batched_decoding_with_recurrent_layers_matches_a_full_forward_pass(recurrent, attention_layers):
    model = Transformer(replace(preset("test", 97), **recurrent, attention_layers=attention_layers))
    torch.manual_seed(0)
    for parameter in model.parameters():
        parameter.add_(0.3 * torch.randn_like(parameter))
    engine = Engine(model, EngineConfig(dtype="float64", batch_tokens=16, cache_tokens=96))
    asked = [Prompt(name=str(length), ids=tuple(range(length))) for length in (30, 31, 2, 12)]
    batcher = Batcher(engine)
    texts = [batcher.add(TextRequest(name="", ids=one.ids, max_new_tokens=8, num_top=0)) for one in asked]
    finish(batcher)
    assert batcher.num_preempted > 0
    assert not batcher._model._memory.states
    samples = engine.generate(asked, max_new_tokens=8, sampling=SamplingConfig(), num_samples=2)
    for text, (one, two) in zip(texts, samples, strict=True):
        logits = model.logits(model(torch.tensor([[*text.request.ids, *text.ids]])))[0, -9:-1]
        best = logits.log_softmax(-1).max(-1)
        assert text.ids == best.indices.tolist() == list(one.ids) == list(two.ids)
        assert [score.logprob for score in text.scores] == pytest.approx(best.values.tolist(), abs=1e-10)
    with pytest.raises(ConfigError, match="omit --draft"):
        Batcher(engine, draft=NgramDraft(2))
