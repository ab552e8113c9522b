"""Compare the estimates of `tokenmill plan` with measured memory and published speeds.

Tiny models in layouts of one and two ranks, processes of this machine: bytes between steps must be equal to
the estimate, activations that the forward pass keeps within a tenth of it. Then trainings that others have
published, whose speed the estimate for an H100 should meet within a third.

    python -m tools.compare.plan
    python -m tools.compare.plan --quick
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace

import torch
from tools.compare.plan.measure import Compared, Setting, compare
from tools.lib.parity_runs import MODELS, TWO_RANKS
from tools.lib.program import Row, new_parser, new_row, report
from tools.lib.ranks import pool, succeeded
from tools.lib.runs import print_versions

from tokenmill.executors.references.named_files import load_hardware
from tokenmill.models.presets import preset
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.parallel_config import ParallelConfig, Recompute
from tokenmill.training.planning.memory import TrainingLayout
from tokenmill.training.planning.speed import speed_of

RECOMPUTES: tuple[Recompute, ...] = ("none", "selective", "full")
MAX_MEMORY_ERROR = 0.10
MAX_SPEED_ERROR = 1 / 3


@dataclass(frozen=True, kw_only=True)
class Published:
    """A published training run on H100s."""

    label: str
    """Model, layout and source."""
    model: TransformerConfig
    parallel: ParallelConfig
    world_size: int
    seq_len: int
    batch_size: int
    microbatch_size: int
    tokens_per_second: float
    """Of one GPU."""


def _dense(
    hidden_size: int, num_layers: int, num_heads: int, width: int, vocab_size: int
) -> TransformerConfig:
    return TransformerConfig(
        vocab_size=vocab_size,
        hidden_size=hidden_size,
        num_layers=num_layers,
        num_heads=num_heads,
        num_kv_heads=num_heads,
        head_dim=hidden_size // num_heads,
        intermediate_size=width,
    )


def published() -> list[Published]:
    """Speeds as published; a gated layer of 8/3 of the width replaces a plain one of 4 times it."""
    return [*_of_mosaic(), *_of_megatron(), _of_olmo_core()]


def _of_mosaic() -> list[Published]:
    source = "llm-foundry, scripts/train/benchmarking/README.md"
    small = Published(
        label=f"1.3B, 8 GPUs, seq 2048 ({source})",
        model=_dense(2048, 24, 16, 5461, 50_368),
        parallel=ParallelConfig(),
        world_size=8,
        seq_len=2048,
        batch_size=512,
        microbatch_size=8,
        tokens_per_second=45_455,
    )
    large = replace(
        small,
        label=f"7B, 8 GPUs, seq 2048 ({source})",
        model=_dense(4096, 32, 32, 11_008, 50_368),
        parallel=ParallelConfig(recompute="selective"),
        microbatch_size=4,
        tokens_per_second=10_643,
    )
    return [small, large]


def _of_megatron() -> list[Published]:
    source, flops = "Megatron-LM, README.md of 2024-07", 989e12
    seven, seventy = _dense(4096, 32, 32, 11_008, 131_072), preset("llama-70b", 128_256)
    small = Published(
        label=f"7.1B, TP2, 47 % ({source})",
        model=seven,
        parallel=ParallelConfig(tp=2, sequence_parallel=True),
        world_size=16,
        seq_len=4096,
        batch_size=256,
        microbatch_size=2,
        tokens_per_second=0.47 * flops / seven.flops_per_token(4096),
    )
    large = replace(
        small,
        label=f"70B, TP8 PP2, 42 % ({source})",
        model=seventy,
        parallel=ParallelConfig(tp=8, pp=2, sequence_parallel=True),
        world_size=64,
        microbatch_size=1,
        tokens_per_second=0.42 * flops / seventy.flops_per_token(4096),
    )
    return [small, large]


def _of_olmo_core() -> Published:
    """Its number of GPUs is assumed. The figure of torchtitan is no use, since its H100s had only 500 W."""
    return Published(
        label="Llama 3 8B, compiled, seq 4096 (OLMo-core, README.md before 41f8ddc9f)",
        model=preset("llama-8b", 128_256),
        parallel=ParallelConfig(sharding="parameters"),
        world_size=8,
        seq_len=4096,
        batch_size=1024,
        microbatch_size=2,
        tokens_per_second=9500,
    )


def speed_row(run: Published) -> Row:
    """The estimate beside the published speed."""
    division = TrainingLayout(
        model=run.model,
        parallel=run.parallel,
        world_size=run.world_size,
        seq_len=run.seq_len,
        batch_size=run.batch_size,
        microbatch_size=run.microbatch_size,
    )
    speed = speed_of(division, load_hardware("h100")).tokens_per_second
    assert speed is not None
    value = speed / run.world_size
    ratio = value / run.tokens_per_second
    row = new_row(f"speed: {run.label}", round(value), "tokens/s a GPU", ok=abs(ratio - 1) <= MAX_SPEED_ERROR)
    return row | {"peer": round(run.tokens_per_second), "ratio": round(ratio, 3)}


def settings(*, quick: bool) -> Iterator[tuple[str, Mesh, Setting]]:
    """Label, ranks, and what is measured."""
    dtypes = ("float32",) if quick else ("float32", "bfloat16")
    for name, model in MODELS.items():
        for dtype in dtypes:
            for recompute in RECOMPUTES:
                parallel = ParallelConfig(recompute=recompute)
                setting = Setting(model=model, parallel=parallel, dtype=dtype)
                yield f"{name}, {dtype}, 1 rank, {recompute}", Mesh(), setting
        for layout, case in TWO_RANKS.items():
            if "ep" in layout.split() and model.experts is None:
                continue
            for recompute in RECOMPUTES if not quick else RECOMPUTES[:1]:
                parallel = replace(case.parallel, recompute=recompute)
                setting = Setting(model=model, parallel=parallel, dtype="float32")
                yield f"{name}, {layout}, {recompute}", case.mesh, setting


def memory_rows(label: str, ranks: list[Compared]) -> list[Row]:
    """Rows of one setting: of all its ranks the farthest from the estimate."""
    states = [(rank.measured.total, rank.estimated.total) for rank in ranks]
    # ranks of a stage may keep less than the one that keeps most, which is estimated
    largest_of: dict[tuple[int, ...], tuple[int, ...]] = {}
    for rank in ranks:
        measured_here, estimated_here = zip(*rank.activations, strict=True)
        largest_of[estimated_here] = max(largest_of.get(estimated_here, ()), measured_here)
    pairs = [
        pair
        for estimated_here, measured_here in largest_of.items()
        for pair in zip(measured_here, estimated_here, strict=True)
    ]
    measured, estimated = max(pairs, key=lambda pair: abs(pair[1] / pair[0] - 1))
    largest = max(states)
    equal = all(rank.measured == rank.estimated for rank in ranks)
    return [
        {"work": f"states: {label}", "value": largest[1], "unit": "bytes", "peer": largest[0],
         "ratio": round(largest[1] / largest[0], 4), "ok": equal},
        {"work": f"activations: {label}", "value": estimated, "unit": "bytes", "peer": measured,
         "ratio": round(estimated / measured, 4), "ok": abs(estimated / measured - 1) <= MAX_MEMORY_ERROR},
    ]  # fmt: skip


def main() -> int:
    """Measure and print; returns the exit code."""
    parser = new_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="fewer dtypes and kinds of recomputation")
    options = parser.parse_args()
    print_versions(f"torch {torch.__version__}")
    rows = []
    for label, mesh, setting in settings(quick=options.quick):
        ranks = succeeded(pool(mesh.world_size).run(compare, setting, mesh=mesh))
        rows += memory_rows(label, [rank for rank in ranks if rank is not None])
    rows += [speed_row(each) for each in published()]
    for size in (1, 2):
        pool(size).close()
    print("value: the estimate; peer: measured or published")
    return report("plan_check", rows, table=True)


if __name__ == "__main__":
    sys.exit(main())
