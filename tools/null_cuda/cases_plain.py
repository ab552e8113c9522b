"""Plain mode and its switches, judged by what reaches Triton and the driver."""

import functools
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from tools.lib.program import new_row
from tools.null_cuda import one_rank
from tools.null_cuda.cases import Rows, case
from tools.null_cuda.device import counting, triton_launches
from tools.null_cuda.replay import replay_rows

from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.requests import ScoreRequest
from tokenmill.kernels.checking.fast_paths import (
    FAST_PATHS,
    TRITON_PATHS,
    FastPath,
    job_scope,
    recording_use,
    turned_off,
)
from tokenmill.models.layer_configs import ExpertsConfig
from tokenmill.models.layers.mamba import MambaConfig
from tokenmill.models.presets import preset
from tokenmill.models.transformer import Transformer
from tokenmill.training.learner import Learner, build_learner
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.trainer_config import TrainerConfig

_DENSE = preset("test", 320)
_EXPERTS = replace(_DENSE, experts=ExpertsConfig(num_experts=4, num_active=2, intermediate_size=32))
_HYBRID = replace(
    _EXPERTS,
    num_layers=6,
    mamba=MambaConfig(num_heads=4, head_dim=16, state_size=16),
    attention_layers=(1, 3, 5),
    attention_soft_cap=30.0,
)
_SEQ_LEN = 32
_MODULES: Mapping[FastPath, str] = {
    "attention": "flash",
    "paged_attention": "paged_flash",
    "quantized_matmul": "packed_triton",
}
"""The module of a fast path's kernels, where it has another name."""


def _build(world_size: int, options: Mapping[str, Any], rank: int) -> Learner:
    parallel = ParallelConfig(**options)
    mesh = parallel.mesh(world_size)
    config = TrainerConfig(
        dtype="bfloat16",
        parallel=parallel,
        seq_len=_SEQ_LEN,
        batch_size=2 * mesh.pp * mesh.dp,
        microbatch_size=1,
    )
    one_rank.load_experts_evenly()
    return build_learner(config, _HYBRID, one_rank.world_of(rank, mesh), one_rank.loader(_SEQ_LEN))


def _switch_rows(work: Callable[[], object]) -> Rows:
    """Run some work in plain mode, and then with each of its Triton kernels alone."""
    with turned_off(["torch_grouped_mm", "cuda_graphs"]), recording_use() as used:
        work()
    with turned_off(FAST_PATHS), counting() as counts:
        work()
    assert counts.launches
    yield new_row("in plain mode", counts.triton + counts.replays, "Triton kernels and graphs", at_most=0)
    kernels = [name for name in TRITON_PATHS if name in used]
    for name in kernels:
        triton_launches.clear()
        with turned_off(FAST_PATHS.keys() - {name}):
            work()
        modules = {kernel.partition(".")[0] for kernel in triton_launches}
        assert modules == {_MODULES.get(name, name)}, f"{name} alone launches {modules}"
    yield new_row(", ".join(kernels), len(kernels), "switches of one kernel each", at_least=4)


@case(mode="count")
def training() -> Rows:
    """A model with experts, Mamba-2 and ring attention."""
    learner = _build(2, {"cp": 2, "sharding": "parameters"}, 0)
    return _switch_rows(lambda: learner.learn(1, overlap=True))


def _serve(batcher: Batcher, engine: Engine) -> None:
    sampling = SamplingConfig(temperature=0.8)
    text = batcher.add(TextRequest(name="", ids=(1,) * 40, max_new_tokens=3, sampling=sampling))
    while not text.finish_reason:
        batcher.step()
    engine.loglikelihood([ScoreRequest(context=(1, 2, 3), continuations=((4, 5), (6,)))])


@case(mode="count")
def running_engine() -> Rows:
    """The switches act on a decoder that has captured its graphs."""
    engine = Engine(Transformer(_DENSE), EngineConfig(weights="int4", cache_tokens=1024))
    with Batcher(engine) as batcher:
        trials: dict[str, list[FastPath]] = {"at first": [], "without a kernel": ["rope"]}
        for name, off in trials.items():
            with turned_off(off), counting() as counts:
                _serve(batcher, engine)
            yield new_row(name, counts.graphs, "graphs captured", at_least=1)
        yield from _switch_rows(lambda: _serve(batcher, engine))


@case(mode="count", is_quick=True)
def engine_option() -> Rows:
    """From loading on."""
    with counting() as counts:
        for model, weights in ((_DENSE, "nf4"), (_EXPERTS, ""), (_HYBRID, "")):
            engine = Engine(Transformer(model), EngineConfig(weights=weights, cache_tokens=1024, plain=True))
            with Batcher(engine) as batcher:
                _serve(batcher, engine)
    work = f"{counts.launches:,} launches of torch"
    yield new_row(work, counts.triton + counts.graphs, "Triton kernels and graphs", at_most=0)


def _plain_step(world_size: int, options: Mapping[str, Any], rank: int) -> None:
    with job_scope(plain=True):
        _build(world_size, options, rank).learn(1, overlap=True)


def _no_hang(world_size: int, options: Mapping[str, Any]) -> Rows:
    """Plain mode waits earlier, which must close no circle."""
    return replay_rows("a step", functools.partial(_plain_step, world_size, options), world_size)


_LAYOUTS: Mapping[str, tuple[int, dict[str, Any]]] = {
    "pp 3, interleaved": (3, {"pp": 3, "pipeline": "interleaved", "chunks_per_rank": 2}),
    "parameters, pp 2, cp 2": (4, {"pp": 2, "cp": 2, "sharding": "parameters"}),
}
for _name, _layout in _LAYOUTS.items():
    case(_name, mode="count")(functools.partial(_no_hang, *_layout))
