"""Programs that the tests of this folder run on every rank."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from tools.lib.tasks import new_task

from tokenmill.doctor.recipe.random_inputs import UntrainedCheckpoint
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.engine import Engine, Score
from tokenmill.inference.generation.batching import Batcher
from tokenmill.inference.generation.decoding import Generated, Prompt
from tokenmill.inference.generation.sampling import SamplingConfig
from tokenmill.inference.generation.sequences import TextRequest
from tokenmill.inference.requests import ScoreRequest
from tokenmill.kernels.checking.fast_paths import is_on, job_scope, off_now
from tokenmill.kernels.checking.verdicts import forcing_checks
from tokenmill.kernels.paged_flash import paged_attention
from tokenmill.models.checkpoint.tensor_files import open_folder
from tokenmill.models.presets import preset
from tokenmill.parallel.collectives import World

SHARED = tuple(range(3, 23))


def asked() -> list[ScoreRequest]:
    """Requests of all kinds: one continuation and several, with a shared beginning and without."""
    return [
        ScoreRequest(
            context=(SHARED if number % 2 else ()) + tuple(range(1, 2 + number)),
            continuations=tuple(tuple(range(7, 7 + length)) for length in range(1, 2 + number % 3)),
            num_shared=len(SHARED) if number % 2 else 0,
        )
        for number in range(9)
    ]


def grown(engine: Engine) -> list[list[int]]:
    """Texts that begin at different times, greedy ones and drawn ones."""
    batcher, texts = Batcher(engine), []
    for number in range(4):
        sampling = SamplingConfig(temperature=number % 2, seed=number)
        ids = (*SHARED, *range(number * 20))
        texts.append(batcher.add(TextRequest(name=str(number), ids=ids, max_new_tokens=6, sampling=sampling)))
        batcher.step()
    while batcher.num_growing:
        batcher.step()
    return [text.ids for text in texts]


def answers(
    engine: Engine,
) -> tuple[list[tuple[Score, ...]], list[tuple[Generated, ...]], list[list[int]]]:
    """Scores of the requests, texts of prompts that are asked together, and of others that come and go."""
    prompts = [Prompt(name=str(n), ids=(*SHARED, n + 1), num_shared=n % 2 * len(SHARED)) for n in range(5)]
    sampling = SamplingConfig(temperature=0.8, seed=3)
    texts = engine.generate(prompts, max_new_tokens=6, sampling=sampling, num_samples=2)
    return engine.loglikelihood(asked()), texts, grown(engine)


def by_gang(world: World, folder: str, values: dict[str, Any]) -> Any:
    """Answers of every rank of a gang."""
    torch.set_num_threads(1)
    config = EngineConfig(dtype="float64", batch_tokens=64, **values)
    engine = Engine.from_checkpoint(open_folder(str(Path(folder))), config, world)
    found = answers(engine)
    with mock.patch("tokenmill.inference.generation.paged_model.GPU_TYPES", ("cpu",)):
        assert grown(engine) == found[2], "the decoder and the sampler of GPUs give other tokens"
    return found


@contextlib.contextmanager
def checking_on_cpu() -> Iterator[None]:
    """Let engines decode and check themselves as on a GPU."""
    as_gpu = mock.patch("tokenmill.inference.generation.paged_model.GPU_TYPES", ("cpu",))
    with as_gpu, forcing_checks(), job_scope():
        yield


def wrong_paged_attention(fault: Callable[[torch.Tensor], torch.Tensor]) -> Any:
    """Return a patch by which that fast path changes its last row."""

    def attend(*inputs: Any) -> torch.Tensor:
        result = paged_attention(*inputs)
        if is_on("paged_attention"):
            result[-1] = fault(result[-1])
        return result

    return mock.patch("tokenmill.inference.gpu.attention.paged_attention", attend)


def _untrained(world: World) -> Engine:
    source = UntrainedCheckpoint(preset("test", vocab_size=64), world.device)
    return Engine.from_checkpoint(source, EngineConfig(dtype="float64", seq_len=32), world)


def check_with_error(world: World, folder: str, version: str = "triton") -> Any:
    """Return the error of an attempt whose paged attention raises one, or the result of its check."""
    engine = _untrained(world)
    engine.first_step.task = new_task(folder)
    kernel = mock.Mock(side_effect=RuntimeError("no such kernel"))
    broken = mock.patch.multiple(
        "tokenmill.kernels.paged_flash", use_triton=mock.Mock(), **{f"paged_attention_{version}": kernel}
    )
    with checking_on_cpu(), broken:
        try:
            engine.check_first_step()
        except RuntimeError as error:
            return str(error)
        return off_now(), engine.first_step.verdict.outcome


def check_by_gang(world: World) -> Any:
    """Return what is off after a check in which the last rank has a wrong kernel."""
    engine = _untrained(world)
    with checking_on_cpu(), wrong_paged_attention(torch.neg if world.everyone.rank else torch.clone):
        engine.check_first_step(world.everyone)
        return off_now()
