"""Overrides that would have no effect are refused, unless a later one replaces them."""

import pytest

from tokenmill.errors import ConfigError
from tokenmill.recipes.loading import describe_conflicts

EPOCHS = "jobs.sft.config.num_epochs=2"
STEPS = "jobs.sft.config.num_steps=5"
WARMUP_SHARE = "jobs.sft.config.warmup_share=0.1"
WARMUP_STEPS = "jobs.sft.config.num_warmup_steps=3"


@pytest.mark.parametrize(
    ("overrides", "saved", "fix"),
    [
        (["benchmarks.limit=5"], [], "--suite NAME"),
        ([STEPS, EPOCHS], [], "--steps 0"),
        ([EPOCHS], [STEPS], "--steps N"),
        ([WARMUP_STEPS, WARMUP_SHARE], [], "--warmup-steps N"),
        (["jobs.sft.config.batch_tokens=64", "jobs.sft.config.batch_size=8"], [], "batch_tokens=0"),
    ],
)
def test_override_without_effect_is_refused(overrides, saved, fix):
    with pytest.raises(ConfigError, match=f"(?s)would have no effect.*{fix}"):
        describe_conflicts("sft", overrides, after=saved)


@pytest.mark.parametrize("overrides", [[EPOCHS, STEPS], [WARMUP_SHARE, WARMUP_STEPS]])
def test_later_steps_replace_an_earlier_override_with_a_note(overrides):
    [note] = describe_conflicts("sft", overrides)
    assert "is replaced by a later option" in note


@pytest.mark.parametrize(
    ("overrides", "saved"),
    [
        (["benchmarks.limit=5", "benchmarks.suite=instruct"], []),
        (["benchmarks.limit=5"], ["benchmarks.suite=instruct"]),
        ([EPOCHS, "jobs.sft.config.num_steps=0"], []),
        (["benchmarks.judge=number", "benchmarks.trained_prompt=false"], []),
        ([], [STEPS, EPOCHS]),
    ],
)
def test_effective_and_saved_overrides_pass(overrides, saved):
    assert describe_conflicts("sft", overrides, after=saved) == []
