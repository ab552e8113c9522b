"""The doctor's checks that train a small model or generate text with one.

``doctor.rank`` calls them. Each rank first trains alone in plain mode, that is, with all fast paths turned
off. The losses and gradient norms of that run are the reference for training with fast paths and in each
parallel layout. ``doctor.findings`` compares the curves afterwards. Further checks time a data-parallel
training run and test the inference engine.
"""

import contextlib
import copy
import gc
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from tokenmill.doctor.journal import CheckJournal, CheckResult, error_of
from tokenmill.doctor.timing import synchronize
from tokenmill.doctor.workloads import layouts, parity_training, small_model, speed_training
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.sequences import SequenceState, TextRequest
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, turned_off
from tokenmill.models.parameters import initialise
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import World
from tokenmill.parallel.mesh import Mesh
from tokenmill.training.learner import StepResult, build_learner
from tokenmill.training.loader import Loader
from tokenmill.training.parallel_config import ParallelConfig
from tokenmill.training.trainer_config import TrainerConfig

_TRAINING_TOLERANCES = {"float32": 1e-3, "bfloat16": 5e-2}
"""Largest allowed relative deviation of losses and gradient norms, by dtype."""
_GENERATION_TOLERANCES = {"float32": 1e-3, "bfloat16": 0.25}
"""Largest allowed deviation of log-probabilities, in standard deviations of the logits, by dtype."""
_PROMPT_LENGTHS = (3, 17, 40, 70)
_NEW_TOKENS = 20


@dataclass(frozen=True)
class _CountingStream:
    """Synthetic training data in which each window counts upwards from a random token.

    A model can learn this pattern, so a wrong update shows in the loss.
    """

    seq_len: int
    vocab_size: int

    def __len__(self) -> int:
        return 1 << 16

    @property
    def num_tokens(self) -> int:
        return len(self) * self.seq_len

    def window(self, index: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        first = np.random.default_rng(index).integers(self.vocab_size)
        ids = (first + np.arange(self.seq_len + 1, dtype=np.int64)) % self.vocab_size
        return ids[:-1], ids[1:]


def _train_steps(config: TrainerConfig, world: World, dtype: Any) -> Iterator[StepResult]:
    """Train as the trainer does, but without checkpoints, and yield the result of each step."""
    assert config.model is not None
    # Hooks keep the previous model in reference cycles. Free its memory, which matters only on a GPU.
    if world.device.type == "cuda":
        gc.collect()
    stream = _CountingStream(config.seq_len, config.model.vocab_size)
    with contextlib.closing(Loader({"tokens": stream}, weights=config.mixture, seed=0)) as loader:
        learner = build_learner(replace(config, dtype=dtype), config.model, world, loader)
        for step in range(1, config.num_steps + 1):
            yield learner.learn(step, overlap=world.device.type == "cuda")
        learner.model.finish_update()


def _train_curve(config: TrainerConfig, world: World, dtype: str) -> list[float]:
    """Train, and return the loss and the gradient norm of every step in one flat list."""
    steps = _train_steps(config, world, dtype)
    return [error_of(value) for step in steps for value in (step.loss, step.gradient_norm)]


def _list_models(world_size: int) -> dict[str, bool]:
    """Return the names of the models that the layouts need, each with whether it has experts."""
    has_experts = any(layout.ep > 1 for layout in layouts(world_size).values())
    return {"dense": False} | ({"experts": True} if has_experts else {})


def check_alone(journal: CheckJournal, world_size: int, device: torch.device, dtype: str) -> None:
    """Train on this rank alone, first in plain mode and then with the fast paths.

    The plain run is the reference for the run with fast paths and for the parallel layouts.
    """
    world = World(rank=0, mesh=Mesh(), device=device, store=None, timeout_seconds=1.0)
    for name, has_experts in _list_models(world_size).items():
        config = parity_training(world_size, is_gpu=device.type == "cuda", has_experts=has_experts)
        with journal.check(f"alone/{name}") as result, turned_off(FAST_PATHS):
            result["curve"] = _train_curve(replace(config, microbatch_size=2), world, dtype)
            result["tolerance"] = _TRAINING_TOLERANCES[dtype]
        with journal.check(f"fast paths/{name}") as result:
            recomputing = replace(config, parallel=ParallelConfig(recompute="selective"))
            result["curve"] = _train_curve(recomputing, world, dtype)
            result["tolerance"] = _TRAINING_TOLERANCES[dtype]


def check_layouts(journal: CheckJournal, world: World, dtype: str) -> None:
    """Train in every parallel layout that the world size allows. Call it after ``check_alone``."""
    world_size = world.mesh.world_size
    is_gpu = world.device.type == "cuda"
    for name, layout in layouts(world_size).items():
        with journal.check(f"layout/{name}", is_fatal=True) as result:
            config = parity_training(world_size, is_gpu=is_gpu, has_experts=layout.ep > 1)
            layout_world = copy.copy(world)  # reuse the connection, since torch does not support a second one
            layout_world.mesh = layout.mesh(world_size)
            result["curve"] = _train_curve(replace(config, parallel=layout), layout_world, dtype)
            result["reference"] = "experts" if layout.ep > 1 else "dense"
            result["tolerance"] = _TRAINING_TOLERANCES[dtype]


def check_speed(journal: CheckJournal, world: World, dtype: str, gpu_bytes: float) -> None:
    """Time the steps of a data-parallel training run.

    ``gpu_bytes`` is the smallest amount of free GPU memory on any rank.
    """
    with journal.check("speed/training", is_fatal=True) as result:
        config = speed_training(world.mesh.world_size, gpu_bytes)
        step_end_times = []
        for _ in _train_steps(config, world, dtype):
            synchronize(world.device)
            step_end_times.append(time.perf_counter())
        result.update({"step_seconds": float(np.diff(step_end_times).min()), "gpu_bytes": gpu_bytes})


def _generate(batcher: Batcher, vocab_size: int, seed: int) -> tuple[list[SequenceState], float]:
    """Decode random prompts greedily, and return the sequences and the elapsed seconds."""
    random = np.random.default_rng(seed)
    sequences = []
    for length in _PROMPT_LENGTHS:
        ids = tuple(random.integers(vocab_size, size=length).tolist())
        sequences.append(
            batcher.add(TextRequest(name="doctor", ids=ids, max_new_tokens=_NEW_TOKENS, num_top=0))
        )
    start_time = time.perf_counter()
    while not all(sequence.finish_reason for sequence in sequences):
        batcher.step()
    return sequences, time.perf_counter() - start_time


@torch.no_grad()
def _deviation(sequences: Sequence[SequenceState], model: Transformer) -> float:
    """Compare generated sequences with a plain forward pass, and return the largest deviation.

    Both a wrong log-probability and a token that is not the greedy choice count as deviations. The unit is
    the standard deviation of the logits.
    """
    deviations = []
    for sequence in sequences:
        ids = torch.tensor([[*sequence.request.ids, *sequence.ids]])
        logits = model(ids[:, :-1])[0, -len(sequence.ids) :] @ model.head_weight.T
        vocab_logprobs = logits.log_softmax(dim=-1)
        reference_logprobs = vocab_logprobs.gather(1, torch.tensor(sequence.ids)[:, None])[:, 0]
        engine_logprobs = torch.tensor([score.logprob for score in sequence.scores])
        logprob_error = (engine_logprobs - reference_logprobs).abs()
        gap_to_greedy = vocab_logprobs.amax(dim=-1) - reference_logprobs
        deviations.append(float(torch.maximum(logprob_error, gap_to_greedy).max() / logits.std()))
    return error_of(*deviations)


def _build_untrained_model(*, is_gpu: bool) -> Transformer:
    """Build a small untrained model on the CPU.

    The embeddings are not tied, because the model would then only repeat its last token.
    """
    model = Transformer(replace(small_model(is_gpu=is_gpu), tied_embeddings=False))
    initialise(model, seed=0)
    return model


def _measure_generation(config: EngineConfig, *, is_gpu: bool) -> CheckResult:
    """Generate with the engine, and return its deviation from a CPU model and its speed."""
    reference = _build_untrained_model(is_gpu=is_gpu)
    engine = Engine(_build_untrained_model(is_gpu=is_gpu), config)
    vocab_size = reference.config.vocab_size
    with Batcher(engine, max_rows=len(_PROMPT_LENGTHS)) as batcher:
        # The first call is not timed, because it compiles kernels and captures CUDA graphs.
        warmup_sequences, _ = _generate(batcher, vocab_size, seed=0)
        timed_sequences, seconds = _generate(batcher, vocab_size, seed=1)
    return {
        "error": _deviation([*warmup_sequences, *timed_sequences], reference),
        "tolerance": _GENERATION_TOLERANCES[config.dtype],
        "tokens_per_second": len(_PROMPT_LENGTHS) * _NEW_TOKENS / seconds,
    }


def check_generation(journal: CheckJournal, device: torch.device, dtype: str) -> None:
    """Generate text with the paged KV cache, and compare it with the same model on the CPU.

    On a GPU, both eager mode and CUDA graphs are checked.
    """
    is_gpu = device.type == "cuda"
    # The engine's own check would turn off a faulty kernel, and so hide it from this check and later ones.
    config = EngineConfig(
        device=str(device), dtype=dtype, seq_len=128, cache_tokens=1024, check_first_step=False
    )
    modes = ("eager", "CUDA graphs") if is_gpu else ("eager",)
    for name in modes:
        with journal.check(f"generation/{name}") as result:
            result.update(_measure_generation(replace(config, cuda_graphs=name != "eager"), is_gpu=is_gpu))
