"""A training job that evaluates its live weights periodically, without writing a checkpoint first.

    trainer ──every N steps, all ranks──▶ questions ──▶ results/step-000500.json, metrics for trackers

Besides the trainer's inputs, the job needs ``items`` and ``tokenizer``, plus ``shots`` and ``tasks`` where
needed. Besides the trainer's outputs, it writes ``results`` and ``details``, with a file and a folder for
every evaluated step.

Training is bit-identical to a run without evaluation, but it pauses for each evaluation. So evaluate few
items here, and leave large benchmarks to ``follow`` or ``runner``. Each model replica (a rank, or a tensor-
and pipeline-parallel group) takes a share of the items.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch

from tokenmill.config.values import check_range
from tokenmill.errors import ConfigError, FixScope, InputError, TokenmillError
from tokenmill.evaluation.backend import EvaluationRanks, ModelBackend
from tokenmill.evaluation.evaluate_config import EvaluateConfig
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.questions import check_questions, make_task_manager, read_items
from tokenmill.evaluation.shard_header import make_header
from tokenmill.evaluation.step_results import StepResults
from tokenmill.executors.planning.estimate import checker, continues, estimator
from tokenmill.inference.engine import Engine, check_engine
from tokenmill.inference.gpu.first_step import EngineCheck
from tokenmill.kernels.checking.fast_paths import FAST_PATHS, turned_off
from tokenmill.models.dtypes import dtype_name
from tokenmill.models.parameters import fill_buffers
from tokenmill.models.transformer import Transformer
from tokenmill.parallel.collectives import alone, gather_objects
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.jobs.job import Task, TaskStopped
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.reporting.telemetry import Number
from tokenmill.tokens.chat.begun import with_run_date
from tokenmill.tokens.files import load_tokenizer
from tokenmill.tokens.shards import open_shards
from tokenmill.training.checkpointing.previous_run import continued_step
from tokenmill.training.option_effects import measurement
from tokenmill.training.parallel_model import ParallelModel
from tokenmill.training.planning.sizing import sized_unless_begun
from tokenmill.training.samples.sources import folders_as_inputs, list_divided
from tokenmill.training.trainer import check_with_folders, estimate_with_folders, ports_of_training
from tokenmill.training.trainer_config import TrainerConfig
from tokenmill.training.training_loop import train

_CHUNK = 256
"""Questions per model replica between two checks for a stop request."""


@dataclass(frozen=True, kw_only=True)
class InTrainingConfig:
    """Config of a training job that evaluates the model every few steps.

    Raises:
        ConfigError: ``every_steps`` is below 1, or the layout or an evaluation option is unsupported.
    """

    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    """Training options."""
    evaluation: EvaluateConfig = measurement(field(default_factory=EvaluateConfig))
    """Evaluation options. The device, dtype, kernels, threads and layout are taken from ``trainer``."""
    every_steps: int = measurement(100)
    """Steps between two evaluations. The last step is always evaluated."""

    def __post_init__(self) -> None:
        check_range(self, "every_steps", at_least=1)
        parallel = self.trainer.parallel
        evaluation = self.evaluation
        # Each rule has whether it is broken, the option, and the expected value.
        rules = (
            (parallel.ep > 1, "trainer.parallel.ep", "1: expert parallelism is not supported"),
            (parallel.chunks_per_rank > 1, "trainer.parallel.chunks_per_rank", "1"),
            (evaluation.endpoint is not None, "evaluation.endpoint", "none: the trained model is used"),
            (
                evaluation.max_heldout_documents > 0,
                "evaluation.max_heldout_documents",
                "0: the trainer measures the held-out loss itself",
            ),
        )
        for is_broken, option, expected in rules:
            if is_broken:
                raise ConfigError(
                    "this setting does not work with evaluation during training",
                    where=option,
                    expected=expected,
                    fix="evaluate the checkpoints in separate jobs: tokenmill evaluate RUN --follow",
                )


def ports_of_evaluated_training(config: InTrainingConfig) -> Ports:
    """Return the inputs and outputs of ``run``, which are the trainer's plus those of the evaluation."""
    training = ports_of_training(config.trainer, allow_folders=True)
    return Ports(
        needs=(*training.needs, "items", "tokenizer"),
        takes=(*training.takes, "shots", "tasks"),
        gives=(*training.gives, "details", "results"),
        packages=training.packages,
    )


@role("pretraining", config_at="trainer")
@checker(lambda config, request: check_with_folders(config.trainer, request, key="config.trainer"))
@continues(continued_step)
@estimator(lambda config, request: estimate_with_folders(config.trainer, request, key="config.trainer"))
@ports(ports_of_evaluated_training)
def run(config: InTrainingConfig, task: Task) -> None:
    """Train a model, and score it on benchmarks during training.

    Raises the errors of the trainer and of ``EvaluationHook``.
    """
    with folders_as_inputs(task, list_divided(config.trainer.mixture)):
        config = replace(config, trainer=sized_unless_begun(config.trainer, task))
        hook = EvaluationHook(config, task)
        try:
            train(config.trainer, task, hook=hook)
        except TokenmillError as error:
            error.scope_fix(FixScope(section="trainer"))
            raise
    if task.rank == 0:
        results = StepResults(task)
        results.inherit()
        results.write_outputs()


class EvaluationHook:
    """Training hook that evaluates the model every ``every_steps`` steps, on each rank of the gang.

    Raises:
        ConfigError: the tokenizer is not that of the token shards.
        InputError: there are no items, or an item is invalid.
    """

    def __init__(self, config: InTrainingConfig, task: Task) -> None:
        self.every_steps = config.every_steps
        # An engine applies `triton` and `plain` to the whole process, so they would also change the training
        # run. Reset them here, and emulate plain mode by turning off the fast paths during each evaluation.
        engine = replace(config.evaluation.engine, dtype=config.trainer.dtype, triton=True, plain=False)
        self._disabled_fast_paths = tuple(FAST_PATHS) if config.evaluation.engine.plain else ()
        self._config = replace(config.evaluation, engine=engine)
        self._trainer = config.trainer
        self._task = task
        check_engine(self._config.engine)

        self._tokenizer = with_run_date(load_tokenizer(task.inputs("tokenizer")), task)
        # Opening the shards checks that they were made with this tokenizer.
        for name in config.trainer.mixture:
            open_shards([piece.url for piece in task.inputs(name)], tokenizer_sha256=self._tokenizer.sha256)

        self._benchmarks = make_task_manager(self._config, task)
        self._questions = list(read_items(self._config, task, self._benchmarks))
        check_questions(self._questions, self._config)
        if not self._questions:
            raise InputError(
                "there is nothing to evaluate", where="inputs.items", expected="at least one item"
            )

        self._results = StepResults(task)
        self._first_step_check = EngineCheck(task, is_wanted=engine.check_first_step)
        self._reusable_steps: set[int] | None = None  # evaluated by earlier attempts; read at the first call

    def __call__(self, step: int, model: ParallelModel) -> Mapping[str, Number]:
        """Evaluate the model at ``step``, and return the scores on rank 0. See ``training.hook``.

        If an earlier attempt has already evaluated this step, its stored scores are returned.
        """
        is_rank_zero = self._task.rank == 0
        if self._reusable_steps is None:  # rank 0 decides: ranks may see a shared file system differently
            steps_by_rank = gather_objects(self._results.steps(), model.layout.everyone)
            self._reusable_steps = set(steps_by_rank[0])
        if step in self._reusable_steps:
            # Reuse the scores only once: a rollback after a loss spike repeats the step with other weights.
            self._reusable_steps.remove(step)
            return self._read_scores(step) if is_rank_zero else {}

        with turned_off(self._disabled_fast_paths):
            backend = self._make_backend(step, model)
            assert backend.engine is not None
            faulty_fast_paths = self._first_step_check.run(backend.engine, model.layout.everyone)
            with turned_off(faulty_fast_paths):
                records = self._evaluate(backend)
        if not is_rank_zero:
            return {}
        self._results.keep(step, make_header(self._config, backend, self._benchmarks), records)
        return self._read_scores(step)

    def read_records(self) -> list[dict[str, Number]]:
        """Return the scores of all evaluated steps, so that a tracker can catch up."""
        return list(map(self._results.read_record, self._results.steps()))

    def _read_scores(self, step: int) -> dict[str, Number]:
        return {name: value for name, value in self._results.read_record(step).items() if name != "step"}

    def _make_backend(self, step: int, model: ParallelModel) -> ModelBackend:
        """Wrap the live training weights in an inference engine, and return it as a backend."""
        state = State(
            step=step,
            consumed_tokens=model.consumed_tokens,
            model=dataclasses.asdict(model.config),
            extra={"config": {"seq_len": self._trainer.seq_len}},
        )
        options = replace(self._config.engine, device=str(model.device), dtype=dtype_name(model.dtype))
        # The engine's own first-step check would run at every evaluation, and would change the kernels that
        # training uses.
        engine = Engine(share_weights(model), replace(options, check_first_step=False), state)
        model_info = {
            "name": self._task.job.name,
            "digest": "",
            "step": step,
            "consumed_tokens": model.consumed_tokens,
            "seq_len": engine.seq_len,
        }
        generates_as_chat = self._config.as_chat or self._config.writing.as_chat
        return ModelBackend(
            team=EvaluationRanks(model.layout),
            model=model_info,
            writing=replace(self._config.writing, as_chat=generates_as_chat),
            as_chat=self._config.as_chat,
            engine=engine,
            tokenizer=self._tokenizer,
        )

    def _evaluate(self, backend: ModelBackend) -> list[Record]:
        """Answer all questions, and return the records on every rank, ordered by the answering rank."""
        records: list[Record] = []
        chunk_size = _CHUNK * backend.team.num_replicas
        for start in range(0, len(self._questions), chunk_size):
            if backend.team.any_rank(self._task.stop_requested()):
                raise TaskStopped
            records += backend.ask(backend.team.share(self._questions[start : start + chunk_size]))
        return backend.team.gather(records)


def share_weights(model: ParallelModel) -> Transformer:
    """Return this rank's layers as a separate module that shares the weight tensors of ``model``.

    Changes to the module, such as eval mode, do not affect training. Context-parallel ranks hold the same
    weights, and become independent replicas.
    """
    [chunk] = model.chunks
    layout = replace(model.layout, cp=alone(model.device), sequence_parallel=False)
    with torch.device("meta"):
        module = Transformer(model.config, layout, chunk.chunk)
    fill_buffers(module, model.device)
    module.load_state_dict(chunk.state_dict(), assign=True)
    return module
