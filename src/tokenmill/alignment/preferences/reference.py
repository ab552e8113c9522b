"""The job that adds a reference model's log-probabilities to preference examples, ahead of DPO.

    checkpoint, tokenizer, examples ──run──▶ examples

With ``sharding: {mode: count, count: N}`` the job runs as an array of independent tasks. A model that is too
large for one task needs the ``gang`` layout, in which the tasks are the ranks of one model.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from tokenmill.alignment.configs import INPUTS, ModelOptions
from tokenmill.alignment.examples import SPLITS, Example, Examples, Kind, open_output
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.planning.checks import check_alignment
from tokenmill.alignment.planning.estimate import estimate_alignment
from tokenmill.alignment.planning.work import PART_EXAMPLES
from tokenmill.alignment.session import Session, open_session
from tokenmill.alignment.weights import Role
from tokenmill.config.values import added
from tokenmill.errors import ConfigError, TrainingError
from tokenmill.executors.planning.estimate import checker, estimator
from tokenmill.parallel.parts import divide
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.training.parallel_model import evaluation_mode


@dataclass(frozen=True, kw_only=True)
class ReferenceConfig(ModelOptions):
    """Options for computing the log-probabilities of a reference model."""

    nf4_experts: bool = added(False)
    """With ``nf4``, store the routed experts in NF4 too, as a training with ``lora.experts`` does."""

    @property
    def quantizes_experts(self) -> bool:
        """Whether the job stores the routed experts of its models in NF4."""
        return self.nf4 and self.nf4_experts


@role("reference")
@checker(check_alignment)
@estimator(estimate_alignment, before_queue=True)
@ports(lambda _: Ports(needs=INPUTS, gives=("examples",), packages=("torch",)))
def run(config: ReferenceConfig, task: Task) -> None:
    """Score the answers of the shard's examples with the reference model.

    Raises:
        IdentityError: the model has another tokenizer than the examples.
        TaskStopped: the task was asked to stop.
    """
    with open_session(config, task) as session:
        splits = {split: session.examples(split, "preferences", "labelled") for split in SPLITS}
        # The examples are counted only now. If there are fewer than shards, the last shards need no model.
        if task.shard.index >= max(map(len, splits.values())):
            for split, examples in splits.items():
                rewrite(session, examples, split, examples.kind, lambda batch, _: batch)
            return
        model = session.model(Role())
        for split, examples in splits.items():
            with mode_of_split(model, split):
                rewrite(
                    session, examples, split, examples.kind, lambda batch, _: with_reference(model, batch)
                )


def mode_of_split(model: ExampleModel, split: str) -> contextlib.AbstractContextManager[None]:
    """Return a context that puts the model into evaluation mode if ``split`` is the held-out split.

    Training does the same, so the policy and the reference give the same log-probabilities at step 0.
    """
    return evaluation_mode(model.chunks if split == "heldout" else ())


def with_reference(model: ExampleModel, examples: Sequence[Example]) -> list[Example]:
    """Return the examples with each answer's log-probability under ``model`` as its ``reference``.

    Raises:
        TrainingError: a log-probability is not finite.
    """
    outputs = model.outputs(examples)
    if not all(logprobs.isfinite().all() for logprobs in outputs):
        raise TrainingError(
            "the reference model returned log-probabilities that are not finite", where="input checkpoint"
        )
    # `outputs` is a flat list with one tensor per answer, in the order of the examples.
    sums = (float(logprobs.sum()) for logprobs in outputs)
    return [
        replace(example, answers=[replace(answer, reference=next(sums)) for answer in example.answers])
        for example in examples
    ]


def rewrite(
    session: Session,
    examples: Examples,
    split: str,
    kind: Kind,
    change: Callable[[Sequence[Example], str], Sequence[Example]],
    *,
    added_tokens: int = 0,
) -> None:
    """Transform this shard's examples with ``change``, and write them to the job's output.

    The examples are processed in parts, which are cached so that a later attempt can continue. ``change``
    takes the examples of a part and the part's name. It may make a prompt plus answer at most
    ``added_tokens`` longer.

    Raises:
        ConfigError: the job has several shards, but is not sharded by count.
        TaskStopped: the task was asked to stop. Finished parts are kept.
    """
    task = session.task
    if task.num_shards > 1 and task.job.sharding.mode != "count":
        raise ConfigError(
            "this job can only be sharded by count",
            where="sharding",
            fix="--set jobs.JOB.sharding.mode=count",
        )
    first, end = divide(len(examples), task.num_shards, task.shard.index)

    def transform_part(start: int) -> bytes:
        part = examples.read(range(start, min(start + PART_EXAMPLES, end)))
        return b"".join(example.line() for example in change(part, f"{split}-{start}"))

    # All ranks compute each part, but only rank 0 opens the output and writes to it.
    sha256 = session.tokenizer.sha256
    max_tokens = examples.max_tokens + added_tokens if examples.max_tokens else 0
    origin = examples.origin
    output = (
        contextlib.nullcontext() if task.rank else open_output(task, split, kind, sha256, max_tokens, origin)
    )
    meter = task.progress_meter()
    with output as file:
        for start in range(first, end, PART_EXAMPLES):
            meter.update(f"{split}: {start - first} of {end - first} examples", start - first, end - first)
            data = session.once(f"{split}-{start}.jsonl", functools.partial(transform_part, start))
            if file is not None:
                file.write(data)
                task.counters.add(f"{split}_examples", data.count(b"\n"))
