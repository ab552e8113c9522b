"""Which layouts a training can have on some ranks: those that divide, fit into memory, and are fast.

all divisions of the world ──► refused by the rules of divisibility ──► sorted by a quick guess of speed
                                                                                   │
the best few ◄── sorted by the simulated speed ◄── the first that fit into memory ◄┘
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from tokenmill.errors import ConfigError
from tokenmill.executors.estimate import Hardware
from tokenmill.training.memory import Division, StageMemory, memory_of, worst
from tokenmill.training.parallel_config import ParallelConfig, Recompute, check
from tokenmill.training.rank_shapes import chunk_states
from tokenmill.training.speed import Speed, speed_of

Pipeline = Literal["1f1b", "afab", "interleaved", "breadth-first"]

_MOST_MICROBATCHES = 512
_LEAST_LOCAL_POSITIONS = 8192
_MICROBATCH_SIZES = (1, 2, 4, 8, 16, 32)
_RECOMPUTES: tuple[Recompute, ...] = ("none", "selective", "full")
_PIPELINES: tuple[tuple[Pipeline, int], ...] = (
    ("1f1b", 1),
    ("interleaved", 2),
    ("interleaved", 4),
    ("breadth-first", 2),
)
_TRIED = 24


@dataclass(frozen=True, kw_only=True)
class Judged:
    """A layout, what it takes and how fast it is."""

    division: Division
    """The layout."""
    stages: tuple[StageMemory, ...]
    """Memory of the ranks of the pipeline."""
    speed: Speed
    """Its speed."""

    @property
    def total_bytes(self) -> int:
        """Memory of the rank that takes most."""
        return worst(self.stages).memory.total


def refusal(division: Division) -> ConfigError | None:
    """Why a layout cannot be, by the rules of divisibility; None if it can."""
    try:
        _check_mesh(division)
        unit = division.microbatch_size * division.mesh.dp
        if division.batch_size % unit:
            raise ConfigError(
                "a batch size does not divide into microbatches",
                where="batch_size",
                expected=f"a multiple of microbatch_size · dp = {unit}",
                got=str(division.batch_size),
                fix=f"--set jobs.JOB.config.batch_size={max(1, division.batch_size // unit) * unit}, or "
                "change microbatch_size or the number of ranks",
            )
        assert division.schedule.num_ranks == division.parallel.pp
    except ConfigError as error:
        return error
    return None


def _check_mesh(division: Division) -> int:
    """Refuse what does not depend on microbatches; gives the bytes of the first rank between steps."""
    parallel, mesh = division.parallel, division.mesh
    check(parallel, division.model, seq_len=division.seq_len, num_microbatches=[])
    shard = parallel.shard_optimizer and mesh.dp * mesh.cp > 1
    return sum(
        chunk_states(division.model, chunk, mesh, division.dtype, shard=shard).total
        for chunk in division.chunks(0)
    )


def judge(division: Division, hardware: Hardware) -> Judged:
    """Memory and speed of a layout that can be.

    Raises:
        ConfigError: it cannot.
    """
    return Judged(division=division, stages=memory_of(division), speed=speed_of(division, hardware))


def propose(asked: Division, hardware: Hardware, most_bytes: float, *, number: int = 5) -> list[Judged]:
    """The fastest layouts that fit into memory, of all on as many ranks.

    Sequence parallelism goes with tensor parallelism, which stays within a node; context parallelism is for
    long sequences, or as asked. ``context_order`` and ZeRO-1 are as asked. Where no speed is known, the
    pipelines that wait least come first, and of these the simplest.

    Args:
        asked: the layout that is asked for; the others have its model, ranks and batch.
        hardware: what it runs on.
        most_bytes: memory that a rank may take.
        number: how many to give.
    """
    guesses = []
    for division in candidates(asked, hardware, most_bytes):
        speed = speed_of(division, hardware, simulated=False)
        guesses.append((_slowness(speed), _complexity(division), division))
    guesses.sort(key=lambda guess: guess[:2])
    found: list[Judged] = []
    for *_, division in guesses:
        if worst(memory_of(division)).memory.total <= most_bytes:
            found.append(judge(division, hardware))
        if len(found) >= _TRIED:
            break
    found.sort(key=lambda each: (_slowness(each.speed), _complexity(each.division)))
    return _different(found)[:number]


def _slowness(speed: Speed) -> float:
    return speed.bubble if speed.tokens_per_second is None else -speed.tokens_per_second


def _complexity(division: Division) -> tuple[float, ...]:
    """Of equally fast layouts the simplest comes first."""
    parallel = division.parallel
    axes = math.log2(parallel.pp) + math.log2(parallel.tp) + math.log2(parallel.cp) + math.log2(parallel.ep)
    return axes, parallel.chunks_per_rank, _RECOMPUTES.index(parallel.recompute), -division.microbatch_size


def _different(found: Sequence[Judged]) -> list[Judged]:
    """One of each mesh: the fastest of those that differ in schedule, microbatch or recomputation alone."""
    best: dict[tuple[int, ...], Judged] = {}
    for each in found:
        parallel = each.division.parallel
        best.setdefault((parallel.tp, parallel.pp, parallel.cp, parallel.ep), each)
    return list(best.values())


def candidates(asked: Division, hardware: Hardware, most_bytes: float) -> Iterator[Division]:
    """Divisions of the world that can be, and whose parameters and states alone fit into memory.

    Args:
        asked: gives model, ranks and batch.
        hardware: gives the size of a node.
        most_bytes: memory that a rank may take.
    """
    for parallel in _meshes(asked, hardware):
        for pipeline, chunks in _PIPELINES if parallel.pp > 1 else _PIPELINES[:1]:
            divided = replace(parallel, pipeline=pipeline, chunks_per_rank=chunks)
            first = replace(asked, parallel=divided, microbatch_size=1)
            try:
                fits = _check_mesh(first) <= most_bytes
            except ConfigError:
                continue
            if fits:
                yield from _variants(first, _microbatch_sizes(asked))


def _variants(division: Division, sizes: Iterable[int]) -> Iterator[Division]:
    """The same with other microbatches, and all kinds of recomputation."""
    parallel = division.parallel
    recomputes = ("none", "full") if parallel.compile else _RECOMPUTES
    for size in sizes:
        count, rest = divmod(division.batch_size, size * division.mesh.dp)
        is_uneven = parallel.pipeline == "interleaved" and count % parallel.pp
        if rest or not count or count > _MOST_MICROBATCHES or is_uneven:
            continue
        for recompute in recomputes:
            yield replace(division, microbatch_size=size, parallel=replace(parallel, recompute=recompute))


def _meshes(asked: Division, hardware: Hardware) -> Iterator[ParallelConfig]:
    world, model = asked.world_size, asked.model
    in_node = min(world, max(hardware.devices_per_node, asked.parallel.tp))
    contexts = [1, *(size for size in _divisors(world) if asked.seq_len // size >= _LEAST_LOCAL_POSITIONS)]
    experts = _divisors(model.experts.num_experts) if model.experts else [1]
    for tp, pp, cp, ep in itertools.product(
        [size for size in _divisors(world) if size <= in_node],
        [size for size in _divisors(world) if size <= model.num_layers],
        dict.fromkeys([*contexts, asked.parallel.cp]),
        experts,
    ):
        data, rest = divmod(world, tp * pp)
        if rest or data % cp or data % ep:
            continue
        yield replace(asked.parallel, tp=tp, pp=pp, cp=cp, ep=ep, sequence_parallel=tp > 1)


def _microbatch_sizes(asked: Division) -> Iterable[int]:
    return sorted({*(size for size in _MICROBATCH_SIZES if size <= asked.batch_size), asked.microbatch_size})


def _divisors(number: int) -> list[int]:
    return [size for size in range(1, number + 1) if number % size == 0]


@dataclass(frozen=True, kw_only=True)
class Change:
    """One thing to change in a layout that does not fit."""

    text: str
    """What, as values of the config."""
    judged: Judged
    """What comes of it."""


def remedies(asked: Division, hardware: Hardware, most_bytes: float) -> list[Change]:
    """Single changes, after which a layout fits into memory; the fastest first."""
    parallel, size = asked.parallel, asked.microbatch_size
    tried: dict[str, Division] = {}

    def change(text: str, *, microbatch_size: int = size, **values: object) -> None:
        changed = replace(parallel, **values)  # type: ignore[arg-type]  # each value is of its field's type
        tried[text] = replace(asked, microbatch_size=microbatch_size, parallel=changed)

    for kind in _RECOMPUTES:
        change(f"parallel.recompute={kind}", recompute=kind)
    for smaller in (size // 2, 1):
        if smaller:
            change(f"microbatch_size={smaller}", microbatch_size=smaller)
            change(
                f"microbatch_size={smaller}, parallel.recompute=full",
                microbatch_size=smaller,
                recompute="full",
            )
    change("parallel.shard_optimizer=true", shard_optimizer=True)
    change(f"parallel.tp={2 * parallel.tp}", tp=2 * parallel.tp, sequence_parallel=True)
    change(f"parallel.pp={2 * parallel.pp}", pp=2 * parallel.pp)
    change(f"parallel.cp={2 * parallel.cp}", cp=2 * parallel.cp)
    found = []
    for text, division in tried.items():
        if division == asked or refusal(division) is not None:
            continue
        judged = judge(division, hardware)
        if judged.total_bytes <= most_bytes:
            found.append(Change(text=text, judged=judged))
    return sorted(found, key=lambda each: _slowness(each.judged.speed))
