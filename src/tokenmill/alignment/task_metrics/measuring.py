"""Score the current weights of a fine-tuning job on its evaluation tasks.

``alignment.saver`` creates a ``TaskMetrics``, and the training loop uses it at each validation. Scoring
changes neither the weights nor any random state. If it fails, training normally continues without task
metrics, unless one of them selects the best step.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.model import ExampleModel
from tokenmill.alignment.reinforcement.sampling import build_policy_engine
from tokenmill.alignment.session import Session
from tokenmill.alignment.task_metrics.tasks import (
    MeasuredTask,
    Question,
    find_selected,
    is_compared_exactly,
    read_tasks,
)
from tokenmill.alignment.verdict import probes
from tokenmill.alignment.verdict.evidence import SelectingMetric
from tokenmill.errors import ConfigError, InputError, TokenmillError
from tokenmill.evaluation.analysis.signal import LOWER_IS_BETTER
from tokenmill.evaluation.backend import EvaluationRanks, ModelBackend, add_prompts
from tokenmill.evaluation.classification import MACRO_F1, macro_f1, read_classification
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.questions import check_questions, find_own_tasks
from tokenmill.evaluation.results import summarise
from tokenmill.evaluation.shard_header import make_header
from tokenmill.evaluation.tasks.items import Problem
from tokenmill.inference.engine import Engine
from tokenmill.inference.trained_prompt import read_job_defaults
from tokenmill.parallel.collectives import gather_objects
from tokenmill.run_folder.files.checkpoint_index import TUNING_KEY
from tokenmill.tokens.prompts import prompt_ids

_MIN_REPLY_TOKENS = 8


class TaskMetrics:
    """The evaluation tasks of a fine-tuning job. Every rank has an instance.

    Args:
        config: the options of the fine-tuning job.
        session: this rank's session.
        model: the model that is being trained.
        tuning: the fine-tuning record that is stored in the job's checkpoints. It holds the prompt that an
            evaluation of them uses.

    Attributes:
        selection: the metric that ``keep_best`` names, or None.

    Raises:
        ConfigError: ``keep_best`` names a metric that cannot be measured.
    """

    def __init__(
        self, config: TuningConfig, session: Session, model: ExampleModel, tuning: Mapping[str, Any] | None
    ) -> None:
        self._session = session
        self._model = model
        extra: dict[str, Any] = {"config": {}, TUNING_KEY: tuning or {}}
        if model.state.context_len:
            extra["config"]["seq_len"] = model.state.context_len
        self._state = replace(model.state, extra=extra)
        self._tasks, notes = read_tasks(config.task_metrics, config.metric_items)
        for task in self._tasks:
            check_questions(task.questions, task.source.options)
        obstacle = probes.find_sampling_obstacle(session, model, 1, _MIN_REPLY_TOKENS) if self._tasks else ""
        if obstacle:
            notes.append(f"tasks are not scored during validation, since {obstacle}")
            self._tasks = []
        self.selection = None
        if isinstance(config.keep_best, str):
            task, metric = find_selected(self._tasks, config.keep_best, notes)
            self.selection = SelectingMetric(
                key=task.name_metric(metric),
                num_items=len(task.questions),
                is_lower_better=metric in LOWER_IS_BETTER,
            )
        for note in notes:
            self._report(note)
        for task in self._tasks:
            session.task.log.info("each validation scores %d items of %s", len(task.questions), task.name)

    def _report(self, note: str) -> None:
        """Log ``note`` as a warning and add it to the job's report, on rank 0 only."""
        task = self._session.task
        if task.rank == 0:
            task.log.warning("%s", note)
            task.report.note(f"Tasks of {task.job.name}", f"{note}.")

    def count_items(self) -> dict[str, int]:
        """Return the number of items that each metric is computed on, by metric name."""
        return {
            task.name_metric(metric): len(task.questions) for task in self._tasks for metric in task.metrics
        }

    def measure(self) -> dict[str, float]:
        """Score the current weights and return the metrics on all ranks. This is a collective operation.

        Raises:
            InputError: the user's judge has failed.
            ConfigError: the metric that selects the best step has no value.
        """
        if not self._tasks:
            return {}
        task_results = []
        cause = ""
        try:
            task_results = self._answer_locally()
        except Exception as error:
            if not self._may_continue(error):
                raise
            self._session.task.log.warning("the evaluation tasks cannot be scored", exc_info=error)
            cause = error.what if isinstance(error, TokenmillError) else type(error).__name__
        # If any rank has failed, all ranks stop scoring tasks for the rest of the job.
        causes = list(filter(None, gather_objects(cause, self._model.layout.everyone)))
        if causes:
            self._report(f"the tasks are no longer scored during validation: {causes[0]}")
            self._tasks = []
            return {}

        ranks = EvaluationRanks(self._model.layout)
        values: dict[str, float] = {}
        for task, (header, records) in zip(self._tasks, task_results, strict=True):
            values |= _compute_metrics(task, header, ranks.gather(records))
        if self.selection and self.selection.key not in values:
            raise ConfigError(
                "the metric that selects the best step has no value for these items",
                where=self.selection.key,
                expected=", ".join(values),
                fix="pass one of these names to --keep-best",
            )
        return values

    def _open_backend(self, task: MeasuredTask, policy_engine: Engine) -> ModelBackend:
        """Build an evaluation backend for ``task`` that runs on the model of ``policy_engine``."""
        options = task.source.options
        engine_config = replace(
            policy_engine.config,
            seq_len=options.engine.seq_len,
            cache_tokens=probes.find_cache_tokens(self._session, self._model, Problem.max_new_tokens),
            batch_tokens=self._session.options.microbatch_tokens if self._session.fit else 0,
        )
        backend = ModelBackend(
            team=EvaluationRanks(self._model.layout),
            model={},
            writing=replace(options.writing, as_chat=options.as_chat or options.writing.as_chat),
            as_chat=options.as_chat,
            engine=Engine(policy_engine.model, engine_config, self._state),
            tokenizer=self._session.tokenizer,
            own_tasks=find_own_tasks(task.questions),
        )
        return add_prompts(backend, read_job_defaults(self._state))

    def _answer_locally(self) -> list[tuple[Record, list[Record]]]:
        """Return the header of each task's results, with the records that this replica computed."""
        policy_engine = build_policy_engine(self._model)
        task_results = []
        with probes.without_fast_paths(self._model):
            for task in self._tasks:
                backend = self._open_backend(task, policy_engine)
                header = make_header(task.source.options, backend, task.manager)
                task_results.append((header, self._answer(backend, task.questions)))
        return task_results

    def _may_continue(self, error: Exception) -> bool:
        """Return whether training may continue without task metrics after ``error``.

        A model may train well and still be unable to generate.
        """
        has_judge = any(task.source.options.writing.reward for task in self._tasks)
        if self.selection or (has_judge and isinstance(error, InputError)):
            return False
        # If the model is sharded, its other ranks may be waiting for this one. Only a TokenmillError is taken
        # to mean that they have all failed in the same way.
        return isinstance(error, TokenmillError) or not probes.is_divided(self._session, self._model)

    def _answer(self, backend: ModelBackend, questions: Sequence[Question]) -> list[Record]:
        """Return the records of this replica's share of the questions.

        A model that has not learned the task may reply at length where a label is expected. Once such a reply
        is longer than every right answer, more tokens cannot change its score. Replies are therefore
        generated with a short token limit first. Only the cut-off replies that could still become right are
        generated again in full.
        """
        local_questions = backend.team.share(questions)
        problems = [question for question in questions if isinstance(question, Problem)]
        if not all(map(is_compared_exactly, questions)) or backend.writing.max_new_tokens:
            return self._ask(backend, local_questions)
        expected = list({answer for problem in problems for answer in problem.answers})
        num_tokens = max(map(len, self._session.tokenizer.encode_batch(expected)))
        limit = max(_MIN_REPLY_TOKENS, math.ceil(1.5 * num_tokens))
        max_characters = max(map(len, expected))
        shortened = [
            replace(question, max_new_tokens=min(limit, question.max_new_tokens))
            for question in local_questions
            if isinstance(question, Problem) and _has_short_prompt(question, backend)
        ]
        records = [record for record in self._ask(backend, shortened) if _is_decided(record, max_characters)]
        decided = {record["id"] for record in records}
        return records + self._ask(
            backend, [question for question in local_questions if question.id not in decided]
        )

    def _ask(self, backend: ModelBackend, questions: Sequence[Question]) -> list[Record]:
        records = []
        for record in backend.ask(questions):
            records.append(record)
            self._session.task.signs += 1  # for the hang watchdog
        return records


def _compute_metrics(task: MeasuredTask, header: Record, records: Sequence[Record]) -> dict[str, float]:
    results = summarise(header, records)
    metrics = (results["groups"].get(task.name) or results["tasks"][task.name])["metrics"]
    values = {name: metrics[name]["value"] for name in task.metrics if name in metrics}
    labels = read_classification(records, task.metrics[0]) if MACRO_F1 in task.metrics else None
    if labels:
        values[MACRO_F1] = macro_f1(labels).value
    return {task.name_metric(name): value for name, value in values.items()}


def _has_short_prompt(problem: Problem, backend: ModelBackend) -> bool:
    """Return whether a prompt is short enough never to be truncated.

    How much of a longer prompt is truncated depends on the token limit of its reply.
    """
    tokenizer = (backend.for_own_rows or backend).tokenizer
    assert tokenizer is not None
    assert backend.engine is not None
    return len(prompt_ids(tokenizer, problem.chat or problem.query)) <= backend.engine.seq_len // 2


def _is_decided(record: Record, max_characters: int) -> bool:
    """Return whether every reply of a record has ended, or is already too long to be a right answer."""
    replies = zip(record["finish_reasons"], record["extracted"], strict=True)
    return all(reason == "stop" or len(text or "") > max_characters for reason, text in replies)
