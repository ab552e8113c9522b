"""A training that is evaluated while it goes on, with the weights as they are, without a checkpoint between.

    trainer ──every so many steps, all ranks──▶ questions ──▶ results/step-000500.json, numbers for trackers

inputs   those of the trainer; ``items`` and ``tokenizer``; ``shots`` and ``tasks`` if they are needed
outputs  those of the trainer; ``results`` and ``details``, a file and a folder for every evaluated step

The training learns the same, bit for bit, as without it. It waits meanwhile: ask few items often, and let
``follow`` or an evaluation of the checkpoints ask the rest. Every rank, or every tensor and pipeline parallel
group of ranks, takes a share of the items.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch

from tokenmill.checkpoint import State
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.evaluation.asking import asker_of, check_questions, header_of, read_items
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.step_results import StepResults, scores_of
from tokenmill.evaluation.team import Panel, Team
from tokenmill.executors.estimate import outlook
from tokenmill.executors.job import Task, TaskStopped
from tokenmill.executors.ports import Ports, ports
from tokenmill.inference.engine import Engine, check_engine
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import alone, gather_objects
from tokenmill.telemetry import Number
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards
from tokenmill.training.divided import DividedModel
from tokenmill.training.outlook import outlook_of_training
from tokenmill.training.trainer import ports_of_training
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

_CHUNK = 256
"""Questions of a model between two looks at whether the end is announced."""


@dataclass(frozen=True, kw_only=True)
class InTrainingConfig:
    """A training with evaluations.

    Raises:
        ConfigError: there are no steps between evaluations, the model cannot be asked in this layout, or the
            evaluation wants what is not the training's.
    """

    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    """The run."""
    evaluation: EvaluateConfig = field(default_factory=EvaluateConfig)
    """What is asked. Device, dtype, threads and layout are those of the training."""
    every_steps: int = 100
    """Steps between two evaluations; the last step is always evaluated."""

    def __post_init__(self) -> None:
        parallel, asked = self.trainer.parallel, self.evaluation
        for is_wrong, where, expected in (
            (self.every_steps < 1, "every_steps", "1 or more"),
            (parallel.ep > 1, "trainer.parallel.ep", "1: experts of other ranks are not asked in turn"),
            (parallel.chunks_per_rank > 1, "trainer.parallel.chunks_per_rank", "1"),
            (asked.endpoint is not None, "evaluation.endpoint", "none: the training's own model is asked"),
            (
                asked.max_heldout_documents > 0,
                "evaluation.max_heldout_documents",
                "0: the trainer measures it",
            ),
        ):
            if is_wrong:
                raise ConfigError(
                    "this training cannot be evaluated while it goes on",
                    where=where,
                    expected=expected,
                    fix="evaluate its checkpoints: tokenmill.evaluation.follow",
                )


def ports_of_both(config: InTrainingConfig) -> Ports:
    """What a training with evaluations reads and writes."""
    found = ports_of_training(config.trainer)
    return Ports(
        needs=(*found.needs, "items", "tokenizer"),
        takes=(*found.takes, "shots", "tasks"),
        gives=(*found.gives, "details", "results"),
        packages=found.packages,
    )


@outlook(lambda config, request: outlook_of_training(config.trainer, request))
@ports(ports_of_both)
def run(config: InTrainingConfig, task: Task) -> None:
    """Entry: train and evaluate; raises what the trainer and the evaluation raise.

    Raises:
        ConfigError: the tokenizer is not that of the token shards.
        InputError: there is nothing to ask, or an item is wrong.
    """
    examiner = Examiner(config, task)
    try:
        train(config.trainer, task, hook=examiner)
    except TokenmillError as error:
        error.fill("jobs.JOB.config.", "jobs.JOB.config.trainer.")
        raise
    if task.rank == 0:
        StepResults(task).hand_over()


class Examiner:
    """Asks the model of a training, as its hook.

    Args:
        config: the training and what is asked.
        task: one rank of the gang.

    Attributes:
        every_steps: steps between two evaluations.

    Raises:
        ConfigError: the tokenizer is not that of the token shards.
        InputError: there is nothing to ask, or an item is wrong.
    """

    def __init__(self, config: InTrainingConfig, task: Task) -> None:
        self.every_steps = config.every_steps
        engine = replace(config.evaluation.engine, dtype=config.trainer.dtype)
        self._asked, self._trainer, self._task = (
            replace(config.evaluation, engine=engine),
            config.trainer,
            task,
        )
        check_engine(self._asked.engine)
        self._tokenizer = load_tokenizer(task.inputs("tokenizer"))
        shards = [piece.url for name in config.trainer.mixture for piece in task.inputs(name)]
        open_shards(shards, tokenizer_sha256=self._tokenizer.sha256)
        self._asker = asker_of(self._asked, task)
        self._questions = list(read_items(self._asked, task, self._asker))
        check_questions(self._questions, self._asked)
        if not self._questions:
            raise InputError("there is nothing to ask", where="inputs.items", expected="at least one item")
        self._results = StepResults(task)
        self._known: set[int] | None = None

    def __call__(self, step: int, model: DividedModel) -> Mapping[str, Number]:
        """Ask all questions; see ``training.hook``."""
        if self._known is None:  # rank 0 decides: a shared file system does not show all ranks the same
            self._known = set(gather_objects(self._results.steps(), model.layout.everyone)[0])
        if step in self._known:
            self._known.remove(step)  # after a spike of the loss it may come again, with other weights
            return {}
        panel = self._panel(step, model)
        records = self._answers(panel)
        if self._task.rank:
            return {}
        results = self._results.keep(step, header_of(self._asked, panel, self._asker), records)
        return {f"evaluation/{name}": value for name, value in scores_of(results).items()}

    def _panel(self, step: int, model: DividedModel) -> Panel:
        state = State(
            step=step,
            consumed_tokens=model.consumed_tokens,
            model=dataclasses.asdict(model.config),
            extra={"config": {"seq_len": self._trainer.seq_len}},
        )
        engine = Engine(borrowed(model), replace(self._asked.engine, device=str(model.device)), state)
        facts = {"name": self._task.job.name, "digest": "", "step": step}
        return Panel(
            team=Team(model.layout),
            model={**facts, "consumed_tokens": model.consumed_tokens, "seq_len": engine.seq_len},
            writing=replace(self._asked.writing, as_chat=self._asked.as_chat or self._asked.writing.as_chat),
            as_chat=self._asked.as_chat,
            engine=engine,
            tokenizer=self._tokenizer,
        )

    def _answers(self, panel: Panel) -> list[Record]:
        """Records of all questions, on every rank; the order is that of the ranks."""
        found: list[Record] = []
        size = _CHUNK * panel.team.num_shares
        for start in range(0, len(self._questions), size):
            if panel.team.agrees(self._task.stop_requested()):
                raise TaskStopped
            found += panel.ask(panel.team.share(self._questions[start : start + size]))
        return panel.team.gather(found)


def borrowed(model: DividedModel) -> Transformer:
    """This rank's layers in a module of their own, whose weights lie where those of the training do.

    Nothing that is done to the module, its modes for example, is done to the training's. Context parallel
    ranks have the same weights, and become models that work side by side.
    """
    [chunk] = model.chunks
    layout = replace(model.layout, cp=alone(model.device), sequence_parallel=False)
    with torch.device("meta"):
        result = Transformer(model.config, layout, chunk.chunk)
    fill_buffers(result, model.device)
    result.load_state_dict(chunk.state_dict(), assign=True)
    return result
