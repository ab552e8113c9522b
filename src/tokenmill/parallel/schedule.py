"""Pipeline schedules as data: which rank computes which microbatch of which layers, in what order.

    generator (ranks, microbatches, chunks) ──► Schedule ◄──► text
                                                   │
            validate: complete, in order, no deadlock, pairs of ranks agree on the order of what they send
            simulate: duration, idle fraction, peak activations

Each of p ranks holds v chunks of layers. Chunk c of rank r is stage c · p + r of the whole model, so each of
the m microbatches goes round the ranks v times. A step is the forward (F) or backward (B) pass of one
microbatch through one chunk, and a plan is the steps of one rank.

Backward passes of a chunk go through the microbatches in ascending order in every schedule: gradients are
added up in the same order, so they are bit-identical.

Steps pass their results on as messages. A channel is the messages of one kind from one rank to another, and a
lane is a set of channels that can share an NCCL communicator. One communicator is not enough: it runs its
operations in order, so a receive that is posted early would block the rank's sends.

Papers: AFAB is GPipe's schedule (arXiv:1811.06965); 1F1B is PipeDream-Flush (arXiv:2006.09503, section 3.2);
interleaved (arXiv:2104.04473, section 2.2); breadth-first (arXiv:2211.05953, section 4).
"""

import functools
import itertools
import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FormatError
from tokenmill.parallel.parts import Chunk

FORWARD = "F"
BACKWARD = "B"
LANES = tuple((kind, lane) for kind in (FORWARD, BACKWARD) for lane in range(3))
"""All values of ``StageMessage.lane``."""


class Step(NamedTuple):
    """One pass of one microbatch through one chunk of a rank."""

    kind: str
    """``F`` or ``B``."""
    chunk: int
    """Index among the rank's chunks."""
    microbatch: int

    def __str__(self) -> str:
        return f"{self.kind}{self.chunk}.{self.microbatch}"


class StageMessage(NamedTuple):
    """Activations (F) sent to the next stage, or their gradient (B) sent to the previous one."""

    kind: str
    """``F`` or ``B``, like the steps that send and receive it."""
    stage: int
    """The receiving stage."""
    microbatch: int
    sender: int
    receiver: int
    """The receiving rank. It equals the sender in a pipeline of one rank."""

    @property
    def channel(self) -> tuple[str, int, int]:
        """The message's channel, on which messages are sent and received in the same order."""
        return self.kind, self.sender, self.receiver

    @property
    def lane(self) -> tuple[str, int]:
        """The lane of the message's channel, chosen so that on one lane a rank only sends or only receives.

        Even ranks send on lane 0 and odd ranks on lane 1. Lane 2 joins the two ends of the pipeline.
        """
        goes_to_later_rank = self.receiver > self.sender
        wraps_around = not goes_to_later_rank if self.kind == FORWARD else goes_to_later_rank
        if wraps_around:
            return self.kind, 2
        return self.kind, self.sender % 2


@dataclass(frozen=True, kw_only=True)
class PipelineSchedule:
    """The steps of every pipeline rank in one optimizer step."""

    name: str
    num_ranks: int
    """Ranks of the pipeline, p."""
    num_microbatches: int
    """Microbatches of an optimizer step, m."""
    num_chunks: int
    """Chunks of layers per rank, v."""
    plans: tuple[tuple[Step, ...], ...]
    """Steps of every rank."""

    @property
    def num_stages(self) -> int:
        """The number of chunks on all ranks together, p · v."""
        return self.num_ranks * self.num_chunks

    def stage(self, rank: int, chunk: int) -> int:
        """Return the stage of a rank's chunk, which is its index in the whole model."""
        return chunk * self.num_ranks + rank

    def incoming(self, rank: int, step: Step) -> StageMessage | None:
        """Return the message that a step receives, or None if it starts from the data or from the loss."""
        stage = self.stage(rank, step.chunk)
        source = stage - 1 if step.kind == FORWARD else stage + 1
        if not 0 <= source < self.num_stages:
            return None
        return StageMessage(step.kind, stage, step.microbatch, source % self.num_ranks, rank)

    def outgoing(self, rank: int, step: Step) -> StageMessage | None:
        """Return the message that a step sends, or None at the ends of the pipeline."""
        stage = self.stage(rank, step.chunk)
        target = stage + 1 if step.kind == FORWARD else stage - 1
        if not 0 <= target < self.num_stages:
            return None
        return StageMessage(step.kind, target, step.microbatch, rank, target % self.num_ranks)

    def tag(self, message: StageMessage) -> int:
        """Return a tag for a message that is unique within the optimizer step."""
        first_tag = self.num_stages * self.num_microbatches if message.kind == BACKWARD else 0
        return first_tag + message.stage * self.num_microbatches + message.microbatch

    def text(self) -> str:
        """The schedule as text, which ``parse`` reads.

        >>> print(one_forward_one_backward(2, 2).text())
        1f1b p=2 m=2 v=1
        0: F0.0 F0.1 B0.0 B0.1
        1: F0.0 B0.0 F0.1 B0.1
        """
        head = f"{self.name} p={self.num_ranks} m={self.num_microbatches} v={self.num_chunks}"
        rows = [f"{rank}: {' '.join(map(str, plan))}" for rank, plan in enumerate(self.plans)]
        return "\n".join([head, *rows])


def all_forward_all_backward(num_ranks: int, num_microbatches: int, num_chunks: int = 1) -> PipelineSchedule:
    """Build the AFAB schedule: all forward passes, then all backward passes.

    It is the simplest schedule, but keeps the activations of every microbatch.

    Raises:
        ConfigError: more than one chunk.
    """
    _require_one_chunk("afab", num_chunks)
    schedule = breadth_first(num_ranks, num_microbatches)
    return _schedule("afab", (num_ranks, num_microbatches, 1), schedule.plans)


def one_forward_one_backward(num_ranks: int, num_microbatches: int, num_chunks: int = 1) -> PipelineSchedule:
    """Build the 1F1B schedule: a warm-up forward pass per later rank, then alternating passes.

    Raises:
        ConfigError: more than one chunk.
    """
    _require_one_chunk("1f1b", num_chunks)
    order = _forward_order(num_ranks, num_microbatches, 1)
    plans = [_alternate(order, num_ranks - rank - 1) for rank in range(num_ranks)]
    return _schedule("1f1b", (num_ranks, num_microbatches, 1), plans)


def interleaved(num_ranks: int, num_microbatches: int, num_chunks: int) -> PipelineSchedule:
    """Build the interleaved 1F1B schedule, in which groups of p microbatches pass through all chunks.

    Raises:
        ConfigError: the number of microbatches is not a multiple of the number of ranks.
    """
    if num_microbatches % num_ranks and num_chunks > 1:
        raise ConfigError(
            "the interleaved schedule needs a number of microbatches that is divisible by pp",
            where="num_microbatches",
            expected=f"a multiple of pp = {num_ranks}",
            got=str(num_microbatches),
            fix="change the global batch or the microbatch, or use the schedule breadth-first",
        )
    plans = []
    for rank in range(num_ranks):
        num_later_ranks = num_ranks - rank - 1
        warm_up = num_later_ranks
        if num_chunks > 1:
            # The first microbatch goes round all ranks v - 1 times, then on to the last rank and back.
            warm_up = (num_chunks - 1) * num_ranks + 2 * num_later_ranks
        order = _forward_order(num_ranks, num_microbatches, num_chunks)
        plans.append(_alternate(order, warm_up, num_chunks))
    return _schedule("interleaved", (num_ranks, num_microbatches, num_chunks), plans)


def breadth_first(num_ranks: int, num_microbatches: int, num_chunks: int = 1) -> PipelineSchedule:
    """Build the breadth-first schedule: all microbatches pass through one chunk, then through the next.

    The gradients of a chunk are complete early, so their data-parallel reduction overlaps with the backward
    passes of the other chunks.
    """
    chunks = range(num_chunks)
    microbatches = range(num_microbatches)
    plan = [Step(FORWARD, chunk, index) for chunk in chunks for index in microbatches]
    plan += [Step(BACKWARD, chunk, index) for chunk in reversed(chunks) for index in microbatches]
    return _schedule("breadth-first", (num_ranks, num_microbatches, num_chunks), [plan] * num_ranks)


GENERATORS = {
    "afab": all_forward_all_backward,
    "1f1b": one_forward_one_backward,
    "interleaved": interleaved,
    "breadth-first": breadth_first,
}
"""The function that builds each schedule from the numbers of ranks, microbatches and chunks, by name."""


def make(name: str, *, num_ranks: int, num_microbatches: int, num_chunks: int = 1) -> PipelineSchedule:
    """Build and validate one of the schedules in ``GENERATORS``.

    Raises:
        ConfigError: the name is unknown, or the schedule does not support these sizes.
    """
    if name not in GENERATORS:
        raise ConfigError(
            "unknown pipeline schedule", where="schedule", expected=" or ".join(GENERATORS), got=name
        )
    sizes = {"num_ranks": num_ranks, "num_microbatches": num_microbatches, "num_chunks": num_chunks}
    check_range(sizes, at_least=1)
    schedule = GENERATORS[name](num_ranks, num_microbatches, num_chunks)
    validate(schedule)
    return schedule


def forward_only(schedule: PipelineSchedule) -> PipelineSchedule:
    """Return a schedule with the same sizes but only forward passes, for an evaluation.

    The passes go chunk by chunk, which is valid for the sizes of every schedule.
    """
    sizes = schedule.num_ranks, schedule.num_microbatches, schedule.num_chunks
    plans = [[step for step in plan if step.kind == FORWARD] for plan in breadth_first(*sizes).plans]
    return _schedule("forward", sizes, plans)


def _schedule(name: str, sizes: tuple[int, int, int], plans: Sequence[Sequence[Step]]) -> PipelineSchedule:
    num_ranks, num_microbatches, num_chunks = sizes
    return PipelineSchedule(
        name=name,
        num_ranks=num_ranks,
        num_microbatches=num_microbatches,
        num_chunks=num_chunks,
        plans=tuple(tuple(plan) for plan in plans),
    )


def _require_one_chunk(name: str, num_chunks: int) -> None:
    if num_chunks != 1:
        raise ConfigError(
            f"the schedule {name} supports only one chunk per rank",
            where="num_chunks",
            expected="1",
            got=str(num_chunks),
            fix="use the schedule interleaved or breadth-first",
        )


def _forward_order(num_ranks: int, num_microbatches: int, num_chunks: int) -> list[Step]:
    """Forward steps: groups of p microbatches through all chunks, one group after the other."""
    return [
        Step(FORWARD, chunk, index)
        for first in range(0, num_microbatches, num_ranks)
        for chunk in range(num_chunks)
        for index in range(first, min(first + num_ranks, num_microbatches))
    ]


def _alternate(forward: list[Step], warm_up: int, num_chunks: int = 1) -> list[Step]:
    """Return ``warm_up`` forward steps, then alternating steps, then the remaining backward steps."""
    # The backward pass meets the chunks in the opposite order, the microbatches in the same.
    backward = [Step(BACKWARD, num_chunks - 1 - step.chunk, step.microbatch) for step in forward]
    warm_up = min(warm_up, len(forward))
    steady = zip(forward[warm_up:], backward, strict=False)
    return [
        *forward[:warm_up],
        *(step for pair in steady for step in pair),
        *backward[len(forward) - warm_up :],
    ]


def validate(schedule: PipelineSchedule) -> "Timeline":
    """Reject a schedule that misses the gradient of a microbatch or would deadlock.

    Every pass must occur once, each forward pass must precede its backward pass, and the backward passes of a
    chunk must go in ascending order. Both ranks of a channel must also see its messages in the same order,
    because NCCL, unlike gloo, has no tags and matches messages by order.

    Returns:
        The simulated timeline for stages of equal cost.

    Raises:
        ConfigError: the schedule is invalid. The error names the rank and the step.
    """
    check_range(schedule, "num_ranks", "num_microbatches", "num_chunks", at_least=1)
    if len(schedule.plans) != schedule.num_ranks:
        raise _invalid(schedule, "it needs one plan per rank", f"{len(schedule.plans)} plans")
    for rank, plan in enumerate(schedule.plans):
        _validate_plan(schedule, rank, plan)
    timeline = simulate(schedule)
    _validate_channels(schedule)
    return timeline


def _validate_plan(schedule: PipelineSchedule, rank: int, plan: Sequence[Step]) -> None:
    remaining = {
        Step(kind, chunk, index)
        for kind in (FORWARD, BACKWARD)
        for chunk in range(schedule.num_chunks)
        for index in range(schedule.num_microbatches)
    }
    done: set[Step] = set()
    last_backward: dict[int, int] = defaultdict(lambda: -1)
    for step in plan:
        if step not in remaining:
            raise _invalid(
                schedule, "a step is repeated, or is not part of the schedule", f"rank {rank}, {step}"
            )
        if step.kind == BACKWARD and step._replace(kind=FORWARD) not in done:
            raise _invalid(schedule, "a backward pass comes before its forward pass", f"rank {rank}, {step}")
        if step.kind == BACKWARD and step.microbatch < last_backward[step.chunk]:
            raise _invalid(
                schedule, "a chunk's backward passes are not in microbatch order", f"rank {rank}, {step}"
            )
        if step.kind == BACKWARD:
            last_backward[step.chunk] = step.microbatch
        remaining.remove(step)
        done.add(step)
    if remaining:
        raise _invalid(schedule, "steps are missing", f"rank {rank}, {min(remaining)}")


def _validate_channels(schedule: PipelineSchedule) -> None:
    sent, received = channels(schedule)
    for channel, messages in sent.items():
        for sent_message, expected in zip(messages, received[channel], strict=True):
            if sent_message != expected:
                kind, sender, receiver = channel
                raise _invalid(
                    schedule,
                    "two ranks do not agree on the order of their messages",
                    f"rank {sender} sends {kind} of microbatch {sent_message.microbatch} "
                    f"to stage {sent_message.stage}, while rank {receiver} expects that of microbatch "
                    f"{expected.microbatch} to stage {expected.stage}",
                )


Channels = dict[tuple[str, int, int], list[StageMessage]]


def channels(schedule: PipelineSchedule) -> tuple[Channels, Channels]:
    """Return the messages of each channel in sending order, and in receiving order."""
    sent: Channels = defaultdict(list)
    received: Channels = defaultdict(list)
    for rank, plan in enumerate(schedule.plans):
        for step in plan:
            if message := schedule.outgoing(rank, step):
                sent[message.channel].append(message)
            if message := schedule.incoming(rank, step):
                received[message.channel].append(message)
    return sent, received


def _invalid(schedule: PipelineSchedule, what: str, where: str) -> ConfigError:
    return ConfigError(f"the schedule {schedule.name} is invalid: {what}", where=where)


@dataclass(frozen=True, kw_only=True)
class Timeline:
    """Result of ``simulate``, in the time unit of its arguments."""

    ends: tuple[tuple[float, ...], ...]
    """End time of every step of every rank."""
    busy: tuple[float, ...]
    """Compute time of every rank."""
    peak_activations: tuple[float, ...]
    """Peak stored activations of every rank, in microbatches times the layers of the rank."""
    backward_left: tuple[float, ...]
    """For each rank, the fraction of its backward passes that remain once one chunk's gradients are done.

    These passes can overlap with that chunk's data-parallel reduction.
    """

    @property
    def duration(self) -> float:
        """Time until the last rank is done."""
        return max((ends[-1] for ends in self.ends if ends), default=0)

    @property
    def bubble(self) -> float:
        """Idle share of all ranks' time."""
        total_time = self.duration * len(self.ends)
        return (total_time - sum(self.busy)) / total_time if total_time else 0.0


def simulate(
    schedule: PipelineSchedule,
    *,
    forward: Sequence[float] = (),
    backward_ratio: float = 2,
    transfer: float = 0,
) -> Timeline:
    """Simulate a schedule. A step starts once its rank is free and its input is there; sends never block.

    Args:
        schedule: the schedule.
        forward: time of a forward pass through every stage; default: 1 each.
        backward_ratio: time of a backward pass, in forward passes.
        transfer: time between the end of a step and the arrival of its result at another rank.

    Raises:
        ConfigError: deadlock; the message names a blocked rank and step.
    """
    seconds = forward or [1] * schedule.num_stages
    assert len(seconds) == schedule.num_stages
    arrivals: dict[StageMessage, float] = {}
    ends: list[list[float]] = [[] for _ in schedule.plans]

    def duration(rank: int, step: Step) -> float:
        return seconds[schedule.stage(rank, step.chunk)] * (backward_ratio if step.kind == BACKWARD else 1)

    def advance(rank: int) -> int:
        """Run a rank until it blocks; return the number of steps it ran."""
        num_done = len(ends[rank])
        now = ends[rank][-1] if num_done else 0
        for step in schedule.plans[rank][num_done:]:
            if incoming := schedule.incoming(rank, step):
                if incoming not in arrivals:
                    break
                now = max(now, arrivals[incoming])
            now += duration(rank, step)
            ends[rank].append(now)
            if outgoing := schedule.outgoing(rank, step):
                arrivals[outgoing] = now if outgoing.receiver == rank else now + transfer
        return len(ends[rank]) - num_done

    while True:
        num_steps_run = sum(advance(rank) for rank in range(schedule.num_ranks))
        if num_steps_run == 0:  # every rank is done or blocked
            break
    for rank, plan in enumerate(schedule.plans):
        if len(ends[rank]) < len(plan):
            raise _invalid(schedule, "deadlock", f"rank {rank} waits forever before {plan[len(ends[rank])]}")
    return Timeline(
        ends=tuple(map(tuple, ends)),
        busy=tuple(sum(duration(rank, step) for step in plan) for rank, plan in enumerate(schedule.plans)),
        peak_activations=tuple(_peak(plan) / schedule.num_chunks for plan in schedule.plans),
        backward_left=tuple(_backward_left(schedule, plan) for plan in schedule.plans),
    )


def _peak(plan: Sequence[Step]) -> int:
    """Return the most forward passes that wait for their backward pass at one time."""
    return max(itertools.accumulate((1 if step.kind == FORWARD else -1 for step in plan), initial=0))


def _backward_left(schedule: PipelineSchedule, plan: Sequence[Step]) -> float:
    backward = [step for step in plan if step.kind == BACKWARD]
    for num_done, step in enumerate(backward, start=1):
        if step.microbatch == schedule.num_microbatches - 1:  # this completes the gradients of a chunk
            return 1 - num_done / len(backward)
    return 0.0


def ideal_bubble(num_ranks: int, num_microbatches: int, num_chunks: int = 1) -> float:
    """Idle share of a pipeline of equal stages: ((p - 1) / v) / (m + (p - 1) / v) (arXiv:2104.04473, 2.2)."""
    idle = (num_ranks - 1) / num_chunks
    return idle / (num_microbatches + idle)


def split_layers(
    num_layers: int, num_stages: int, *, embedding_cost: float = 0.0, head_cost: float = 0.0
) -> list[tuple[int, int]]:
    """Split layers over stages so as to minimise the cost of the most expensive stage.

    Leftover layers go to the middle stages, because the first and last have the embedding and the head.

    Args:
        num_layers: layers of the whole model.
        num_stages: p · v.
        embedding_cost: cost of the embedding in the first stage, in layers.
        head_cost: cost of the head and the loss in the last stage, in layers.

    Returns:
        The half-open layer range of every stage.

    Raises:
        ConfigError: fewer layers than stages.

    >>> split_layers(10, 4)
    [(0, 2), (2, 5), (5, 8), (8, 10)]
    >>> split_layers(8, 2, head_cost=2)
    [(0, 5), (5, 8)]
    """
    if num_layers < num_stages:
        raise ConfigError(
            "a stage of the pipeline would have no layers",
            where="num_layers",
            expected=f"at least pp · chunks = {num_stages}",
            got=str(num_layers),
            fix="use fewer pipeline ranks or fewer chunks per rank",
        )
    sizes = [1] * num_stages
    costs = [1.0] * num_stages
    costs[0] += embedding_cost
    costs[-1] += head_cost
    middle = (num_stages - 1) / 2
    for _ in range(num_layers - num_stages):
        chosen = min(range(num_stages), key=lambda stage: (costs[stage], abs(stage - middle)))
        sizes[chosen] += 1
        costs[chosen] += 1.0
    return list(itertools.pairwise(itertools.accumulate(sizes, initial=0)))


@functools.lru_cache(maxsize=1024)
def stage_chunks(
    num_layers: int, num_stages: int, embedding_cost: float, head_cost: float
) -> tuple[Chunk, ...]:
    """Return the result of ``split_layers`` as chunks. It is cached for the layout search."""
    ranges = split_layers(num_layers, num_stages, embedding_cost=embedding_cost, head_cost=head_cost)
    return tuple(
        Chunk(first_layer=first, end_layer=end, has_embedding=first == 0, has_head=end == num_layers)
        for first, end in ranges
    )


def stages_of(rank: int, num_ranks: int, num_chunks: int) -> list[int]:
    """Stages of a rank's chunks, in order of the chunks: r, r + p, r + 2p, ...

    >>> stages_of(1, 4, 2)
    [1, 5]
    """
    return [chunk * num_ranks + rank for chunk in range(num_chunks)]


def parse(text: str) -> PipelineSchedule:
    """Parse the output of ``PipelineSchedule.text``, without validating the schedule.

    Raises:
        FormatError: the text is malformed.
    """
    head, *rows = text.strip().splitlines() or [""]
    sizes = re.fullmatch(r"(\S+) p=(\d+) m=(\d+) v=(\d+)", head.strip())
    if sizes is None:
        raise FormatError("not a schedule", where="line 1", expected="NAME p=2 m=4 v=1", got=repr(head))
    plans = tuple(_parse_plan(rank, row) for rank, row in enumerate(rows))
    return _schedule(sizes[1], (int(sizes[2]), int(sizes[3]), int(sizes[4])), plans)


def _parse_plan(rank: int, row: str) -> tuple[Step, ...]:
    label, _, words = row.partition(":")
    steps = []
    for word in words.split():
        match = re.fullmatch(r"([FB])(\d+)\.(\d+)", word)
        if match is None:
            raise FormatError("not a step", where=f"rank {rank}", expected="F0.3 or B0.3", got=word)
        steps.append(Step(match[1], int(match[2]), int(match[3])))
    if label.strip() != str(rank):
        raise FormatError("not the plan of a rank", where=f"line {rank + 2}", expected=f"{rank}:", got=label)
    return tuple(steps)
