"""The batch size schedule by consumed tokens: its text form, its steps, and divisibility checks."""

import random

import pytest

from tokenmill.errors import ConfigError
from tokenmill.training.schedules.batch import BatchSchedule, BatchStage


def test_batch_size_schedule_parses_and_round_trips_through_text() -> None:
    subject = BatchSchedule.parse("0:256 10B:512 40.5B:1024", seq_len=4096)
    assert subject.stages == (
        BatchStage(first_token=0, batch_size=256),
        BatchStage(first_token=10_000_000_000, batch_size=512),
        BatchStage(first_token=40_500_000_000, batch_size=1024),
    )
    assert BatchSchedule.parse(subject.text(), seq_len=4096) == subject
    assert BatchSchedule.parse(64, seq_len=8) == BatchSchedule.parse("0:64", seq_len=8)
    assert BatchSchedule.parse("64", seq_len=8).text() == "0:64"


def simulated(schedule: BatchSchedule, num_steps: int) -> list[tuple[int, int]]:
    """First sample and size of each step, by walking through the run."""
    result, samples = [], 0
    for _ in range(num_steps):
        tokens = samples * schedule.seq_len
        size = [stage.batch_size for stage in schedule.stages if stage.first_token <= tokens][-1]
        result.append((samples, size))
        samples += size
    return result


def test_batch_size_schedule_matches_step_by_step_simulation() -> None:
    num_sizes = [check_a_walk(random.Random(seed)) for seed in range(30)]
    assert sum(count > 2 for count in num_sizes) > 10, "sizes must change for this to mean anything"


def check_a_walk(draw: random.Random) -> int:
    """Compare a random schedule with a simulation; gives how many sizes it had."""
    seq_len, starts = draw.randint(1, 9), sorted(draw.sample(range(1, 300), draw.randint(0, 4)))
    stages = [BatchStage(first_token=start, batch_size=draw.randint(1, 12)) for start in (0, *starts)]
    subject = BatchSchedule(stages=tuple(stages), seq_len=seq_len)
    walk = simulated(subject, 80)
    places = [subject.step(number) for number in range(1, 81)]
    assert [(place.first_sample, place.batch_size) for place in places] == walk
    for number, place in enumerate(places, 1):
        assert subject.num_steps(place.consumed_tokens) == number
        assert subject.num_steps(place.consumed_tokens - 1) == number
        assert subject.num_steps(place.consumed_tokens + 1) == number + 1
    assert subject.num_steps(0) == 0
    return len({size for _, size in walk})


def test_batch_size_stage_shorter_than_one_step_is_skipped() -> None:
    subject = BatchSchedule.parse("0:10 3:20 5:40", seq_len=1)
    assert [subject.step(number).batch_size for number in (1, 2, 3)] == [10, 40, 40]


def test_every_scheduled_batch_size_must_be_divisible_by_microbatch_size() -> None:
    subject = BatchSchedule.parse("0:8 1K:12", seq_len=8)
    subject.check_division(microbatch_size=4)
    with pytest.raises(ConfigError, match=r"from 1000 tokens on\n  expected: .*= 8\n  got: 12") as refusal:
        subject.check_division(microbatch_size=8)
    assert refusal.value.fix.endswith("microbatch_size=4")


@pytest.mark.parametrize("text", ["", "0:", "x:4", "0:4,1K:8", "0:4 1X:8", "0:4 -1:8", ":4", "0:4.5"])
def test_malformed_batch_size_schedule_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="invalid batch size schedule"):
        BatchSchedule.parse(text, seq_len=8)


@pytest.mark.parametrize("text", ["1:4", "0:4 8:8 8:16", "0:4 9:8 8:16"])
def test_batch_size_stages_out_of_order_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="not in order"):
        BatchSchedule.parse(text, seq_len=8)


def test_zero_batch_size_in_schedule_is_refused() -> None:
    with pytest.raises(ConfigError, match="a batch size is not positive"):
        BatchSchedule.parse("0:0", seq_len=8)
