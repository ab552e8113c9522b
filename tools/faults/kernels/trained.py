"""The trials of ``faults/kernels --trained``: the first-step check of an SFT of published models."""

import contextlib
import itertools
import random
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any
from unittest import mock

from tokenizers import Tokenizer
from tools.faults.kernels.imitation import FAULTS, KERNELS, imitating_gpu
from tools.lib import alignment_jobs as jobs
from tools.lib.parity_runs import gpu_paths
from tools.lib.program import Row, format_row, new_row, report, work_folder

from tokenmill.alignment.configs import LoraConfig, TuningConfig
from tokenmill.alignment.examples import Answer, Example
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.weights import Role
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.loading import lone_world
from tokenmill.inference.resolving import folder_of
from tokenmill.kernels.checking.fast_paths import in_plain_mode
from tokenmill.kernels.checking.verdicts import CheckVerdict
from tokenmill.kernels.cpu.memory import keep_freed_memory
from tokenmill.models.checkpoint import tensor_files
from tokenmill.training.first_step import blocks, check, passes

_IMPORT = "tokenmill.training.checkpointing.pretrained.run_import"
_AIM, _REQUIRED = 0.06, 0.125
_TRIALS = [*(f"{kernel}/{direction}" for kernel in KERNELS for direction in ("forward", "backward")), "sound"]


class _Batch:
    """Checks of one microbatch, which share plain mode's passes, since no fault reaches those."""

    def __init__(self, model: ExampleModel, example: Example) -> None:
        self._work = model._build_workload([example], 1, learn=True, is_fused=True)
        self._tape = blocks.Tape()
        self._plain: dict[int, Any] = {}

    def judge(self) -> CheckVerdict:
        """Return the verdict, without the search for the kernel's name, which the stand-in's trials cover."""
        with mock.patch.multiple(check, run_pass=self._run_pass, find_faulty=lambda *_: ()):
            return check.check_workload(self._work)

    def _run_pass(self, work: Any, _tape: Any, **options: Any) -> Any:
        options["recomputes"] = False  # which gives the same bits
        if not in_plain_mode():
            return passes.run_pass(work, self._tape, **options)
        if (seed := options["noise_seed"]) not in self._plain:
            self._plain[seed] = passes.run_pass(work, self._tape, **options)
        return self._plain[seed]


def _draw_example(tokenizer: Tokenizer, seed: int, num_tokens: int) -> Example:
    """Return a question with an answer from Python's manual; nearby seeds never get the same paragraph."""
    texts = {" ".join(each.split()): name for name in sorted(topics) for each in topics[name].split("\n\n")}
    long = [text for text in texts if len(text) > 200]
    random.Random(0).shuffle(long)
    answer = "\n\n".join(itertools.islice(itertools.cycle(long), seed, seed + 1 + num_tokens // 30))
    question = f"Explain {texts[long[seed % len(long)]]}."
    prompt = tokenizer.encode(f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n").ids
    return Example(prompt, [Answer(tokenizer.encode(answer).ids[: max(1, num_tokens + 1 - len(prompt))])])


@contextlib.contextmanager
def _open_model(size: str, method: str) -> Iterator[tuple[ExampleModel, Tokenizer]]:
    folder = Path(folder_of(f"HuggingFaceTB/SmolLM2-{size}-Instruct", "checkpoint"))
    role = Role(learns=True, lora=LoraConfig(rank=16) if method == "lora" else None)
    with work_folder() as work, gpu_paths():
        source = tensor_files.open_pieces(
            jobs.run_job(_IMPORT, {}, work, model=jobs.files(folder))["checkpoint"]
        )
        options = TuningConfig(device="cpu", dtype="bfloat16")
        model = ExampleModel(source, lone_world(EngineConfig(device="cpu")), options, role)
        with imitating_gpu(each for each in model.chunks[0].parameters() if each.dim() > 1 and each.any()):
            yield model, Tokenizer.from_file(str(folder / "tokenizer.json"))


def _find_fault(name: str, batch: _Batch) -> Row:
    for size in (_AIM, _REQUIRED):
        with mock.patch.dict(FAULTS, {tuple(name.split("/")[-2:]): size}):
            verdict = batch.judge()
        if verdict.off:
            return new_row(f"{name}: {verdict.detail}", 100 * size, "%", at_most=100 * _REQUIRED)
    return new_row(f"{name}: not found; {verdict.describe()}", 100 * _REQUIRED, "%", ok=False)


def _count_alarms(name: str, batches: Iterator[_Batch], seeds: range) -> Row:
    """A verdict of "not checked" counts as an alarm too."""
    verdicts = []
    for seed, batch in zip(seeds, batches, strict=True):
        verdicts.append(verdict := batch.judge())
        print(f"{name}, seed {seed}: {verdict.outcome}: {verdict.detail}", file=sys.stderr)
        assert verdict.outcome != "passed" or set(KERNELS) <= set(verdict.used), verdict.used
    num_alarms = sum(each.outcome != "passed" for each in verdicts)
    return new_row(f"{name}: {len(seeds)} batches from seed {seeds.start}", num_alarms, "alarms", at_most=0)


def _run_trials(size: str, method: str, names: list[str], seeds: range, num_tokens: int) -> Iterator[Row]:
    with _open_model(size, method) as (model, tokenizer):
        batches = (_Batch(model, _draw_example(tokenizer, seed, num_tokens)) for seed in seeds)
        first = next(batches)
        for name in names:
            if name.endswith("/sound"):
                yield _count_alarms(name, itertools.chain([first], batches), seeds)
            else:
                yield _find_fault(name, first)


def main(pattern: str, seeds: range, num_tokens: int) -> int:
    """Run the trials whose names match a regular expression; return the exit code."""
    keep_freed_memory()
    rows = []
    for size, method in itertools.product(("135M", "360M"), ("lora", "full")):
        names = [name for trial in _TRIALS if re.search(pattern, name := f"{size}/{method}/{trial}")]
        for row in _run_trials(size, method, names, seeds, num_tokens) if names else ():
            print(format_row(row), flush=True)
            rows.append(row)
    if not rows:
        print(f"no trial's name matches {pattern}; --help has their forms", file=sys.stderr)
    return report("kernel_faults", rows)
