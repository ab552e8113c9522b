"""Drafting pauses while it is slower than plain decoding, and the pauses change no output."""

import functools
import itertools
from collections.abc import Callable
from unittest import mock

import pytest
import torch
from decoded_models import VOCAB, engine_of

from tokenmill.api.model_options import ModelLoadOptions
from tokenmill.errors import ConfigError
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.speculative import throttle
from tokenmill.inference.speculative.drafts import ModelDraft, NgramDraft
from tokenmill.inference.speculative.medusa import MedusaDraft, MedusaHeads
from tokenmill.inference.speculative.throttle import DraftThrottle, StepTiming

GREEDY = SamplingConfig()
SAMPLED = SamplingConfig(temperature=0.8, seed=3)
PROMPT = (5, 6, 7) * 12


def simulate(
    num_steps: int,
    drafted: Callable[[int], tuple[float, int]],
    plain: Callable[[int], float] = lambda _: 1.0,
    num_sequences: Callable[[int], int] = lambda _: 1,
) -> tuple[float, list[bool]]:
    """Return the speed-up over plain decoding, and each step's decision.

    ``drafted`` gives the seconds of a step and the accepted tokens of each sequence.
    """
    decider = DraftThrottle()
    decisions = []
    spent = 0.0
    needed = 0.0
    for step in range(num_steps):
        decisions.append(decider.is_drafting)
        seconds, num_accepted = drafted(step) if decider.is_drafting else (plain(step), 0)
        count = num_sequences(step)
        decider.record(StepTiming(seconds, count, 4 * count * decider.is_drafting, num_accepted * count))
        spent += seconds
        needed += (1 + num_accepted) * plain(step)
    return needed / spent, decisions


@pytest.mark.parametrize("cost", [1.1, 1.5, 2.0, 4.0])
def test_useless_draft_keeps_nine_tenths_of_the_plain_speed(cost):
    assert simulate(300, lambda _: (cost, 0))[0] > 0.9
    assert simulate(10_000, lambda _: (cost, 0))[0] > 0.97


def test_useless_draft_is_paused_even_if_its_steps_seem_faster_than_plain_steps():
    assert sum(simulate(5000, lambda _: (0.8, 0))[1]) < 1200


def test_good_draft_is_interrupted_only_by_single_plain_steps():
    speed, decisions = simulate(1000, lambda step: (1.5, (0, 0, 0, 4, 4)[step % 5]))
    assert speed > 0.98 * 2.6 / 1.5
    assert (False, False) not in itertools.pairwise(decisions[10:])


def test_drafting_resumes_when_it_pays_again_and_pauses_when_it_stops_paying():
    _, decisions = simulate(5000, lambda step: (1.5, 2 if 2000 <= step < 4000 else 0))
    assert sum(decisions[:2000]) < 100
    assert sum(decisions[2000 + throttle.MAX_PAUSE_STEPS : 4000]) > 1400
    assert sum(decisions[4000:]) < 100


def test_single_slow_steps_do_not_pause_a_good_draft():
    _, decisions = simulate(2000, lambda step: (100 if step % 10 == 0 else 1.2, step % 2))
    assert (False, False) not in itertools.pairwise(decisions[10:])


def test_good_draft_keeps_its_gain_while_growing_sequences_make_every_step_slower():
    def plain(step):
        return 1 + step / 500

    assert simulate(2000, lambda step: (1.2 * plain(step), step % 2), plain)[0] > 0.97 * 1.5 / 1.2


def test_time_slices_of_other_processes_do_not_pause_a_good_draft():
    """A step waits for two seconds whenever the process has used up a time slice of two seconds."""
    used = 0.0

    def wait_and_run(seconds):
        nonlocal used
        num_slices, used = divmod(used + seconds, 2.0)
        return seconds + 2.0 * num_slices

    decider = DraftThrottle()
    num_drafted = 0
    for step in range(2000):
        drafted = StepTiming(wait_and_run(1.3), 1, 2, step % 3) if decider.is_drafting else None
        decider.record(drafted or StepTiming(wait_and_run(1.0), 1, 0, 0))
        num_drafted += drafted is not None
    assert num_drafted > 1800


def test_draft_is_compared_with_plain_steps_of_the_same_batch_size():
    """A batch of 64 is ten times as slow as one sequence, and gains from drafting all the same."""

    def size(step):
        return 64 if step // 50 % 2 else 1

    def plain(step):
        return 10.0 if size(step) > 1 else 1.0

    assert simulate(1000, lambda step: (1.2 * plain(step), 1), plain, size)[0] > 1.6


def test_steps_with_a_prefill_chunk_keep_drafting():
    decider = DraftThrottle()
    for _ in range(100):
        decider.record(None)
        assert decider.is_drafting


def generate(batcher, pauses=(), samplings=(GREEDY, SAMPLED), num_new=24):
    """Generate one sequence after another from a shared prompt, with drafting paused in the given steps."""
    outputs = []
    steps = itertools.count()
    for sampling in samplings:
        text = batcher.add(TextRequest(name="a", ids=PROMPT, max_new_tokens=num_new, sampling=sampling))
        while not text.finish_reason:
            if pauses:
                batcher.is_drafting = next(steps) not in pauses
            batcher.step()
        outputs.append(text.ids)
    return outputs


def build_draft(kind, engine):
    if kind in ("medusa", "typical"):
        heads = MedusaHeads(2, engine.model.config.hidden_size).double()
        return MedusaDraft(engine, heads, 4, is_typical=kind == "typical")
    return NgramDraft(3) if kind == "ngram" else ModelDraft(engine_of({}, noise=0.02), 3)


@pytest.mark.not_quick
@pytest.mark.parametrize("kind", ["ngram", "model", "medusa", "typical"])
def test_greedy_and_seeded_outputs_do_not_depend_on_the_pauses(kind):
    engine = engine_of({})
    new_batcher = functools.partial(Batcher, engine, clock=None)
    expected = generate(new_batcher(draft=build_draft(kind, engine)))
    assert expected[0] == generate(new_batcher())[0]
    # In both cases the sampled sequence finds the pages that the greedy one filled during a pause.
    for pauses in (range(100), {*range(4), *range(0, 100, 3)}):
        batcher = new_batcher(draft=build_draft(kind, engine))
        assert generate(batcher, pauses) == expected
        assert batcher.num_paused > 0


@pytest.mark.parametrize("fails_once", [False, True])
def test_draft_model_catches_up_on_pages_that_another_sequence_filled_during_a_pause(fails_once):
    """The draft is the model itself, so a correct KV cache means that every draft token is accepted."""
    draft = ModelDraft(engine_of({}), 3)
    batcher = Batcher(engine_of({}), draft=draft, clock=None)
    with mock.patch.object(draft._model, "forward", side_effect=AssertionError("a paused draft has run")):
        [first] = generate(batcher, range(100), [GREEDY])
    batcher.is_drafting = True
    text = batcher.add(TextRequest(name="b", ids=(*PROMPT, *first), max_new_tokens=13))
    if fails_once:
        with mock.patch.object(draft._model, "forward", side_effect=OSError), pytest.raises(OSError):  # noqa: PT011
            batcher.step()
    batcher.step()
    own, target = (each._model.settled_memory() for each in (draft, batcher))
    slots = torch.tensor([[page * 16 + offset for page in text.pages[:3] for offset in range(16)]])
    torch.testing.assert_close(own.read(1, slots), target.read(1, slots))
    while not text.finish_reason:
        batcher.step()
    assert batcher.acceptance_rate == 1


@pytest.mark.parametrize(("draft_seconds", "is_paused"), [(0.01, False), (3.0, True)])
def test_batcher_pauses_a_draft_according_to_its_clock(draft_seconds, is_paused):
    """A pass of the model takes one second, and the draft's three passes give three accepted tokens."""
    engine = engine_of({})
    draft = ModelDraft(engine_of({}), 3)
    passes = []
    engine.model.register_forward_hook(lambda *_: passes.append(1.0))
    draft.engine.model.register_forward_hook(lambda *_: passes.append(draft_seconds))
    batcher = Batcher(engine, draft=draft, clock=lambda: sum(passes))
    text = batcher.add(TextRequest(name="a", ids=(1, VOCAB - 1), max_new_tokens=60))
    while not text.finish_reason:
        batcher.step()
    assert batcher.is_drafting != is_paused
    assert batcher.num_paused > 40 if is_paused else batcher.num_paused == 4


def test_always_draft_without_a_draft_is_refused():
    with pytest.raises(ConfigError, match="no draft to keep using"):
        ModelLoadOptions(always_draft=True).load_draft(None)
