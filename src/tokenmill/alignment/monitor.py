"""Record the metrics and samples of an alignment run.

The training loop passes each step's metrics to ``Monitor``. They go to the log, the status line, the
experiment trackers, the report and ``metrics.jsonl``.
"""

import statistics
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from tokenmill import storage
from tokenmill.alignment.configs import TuningConfig
from tokenmill.alignment.session import Session
from tokenmill.config.values import plain
from tokenmill.errors import FormatError
from tokenmill.evaluation.analysis.signal import LOWER_IS_BETTER
from tokenmill.operations.curves.episode_files import list_episode_steps, read_episodes
from tokenmill.operations.curves.labels import METHOD_LABELS, TASK_PREFIX, TERM_PREFIX
from tokenmill.operations.results import TASKS_TITLE
from tokenmill.run_folder.reporting.telemetry import finite
from tokenmill.run_folder.reporting.units import counted
from tokenmill.training.monitoring.metrics import peak_memory_bytes
from tokenmill.training.monitoring.status import StatusWriter
from tokenmill.training.step_clock import TimeLeft
from tokenmill.training.tracking.tracked_job import track_job

BEFORE_KEY = "before"
"""Key in the record of step 1 that holds the evaluation before training.

Step 0 has no record of its own, because every record represents an update.
"""
_TEXTS = ("samples", "tool_errors")
"""The keys of a step's record whose values are not numbers."""
_MAX_ERROR_KINDS = 5
_WARNINGS = {
    "skipped": "an update was skipped: loss or gradient is not finite",
    "unscored_prompts": "prompts were skipped because one of their answers had no reward",
    "flat": "all rewards were equal, which teaches nothing; use prompts that the model sometimes gets right",
    "missing_prompts": "dynamic sampling found too few prompts with different rewards",
    "masked_answers": "answers were cut off, and were masked out of the loss",
    "unfinished_reasoning": "answers ended before their reasoning was finished",
    "checker_timeout": "the checker timed out on an answer, which got no reward",
    "judge_refused": "the judge's server refused an answer, which has no reward",
    "malformed_call": "a tool call could not be parsed",
    "unknown_tool": "the policy called a tool that does not exist",
    "tool_error": "a tool raised an error, which was returned to the policy as the tool's result",
    "tool_timeout": "a tool call timed out, so the answer that made the call got no reward",
    "template_error": "the chat template rejected a tool call or its result, which ended the answer",
    "too_many_turns": "answers reached max_tool_calling_iterations",
}
"""The warning that is shown when a step's metric of that name is not zero."""


class Monitor:
    """Records the steps of a training run. Only rank 0 writes anything.

    Args:
        config: the training options.
        session: this rank's session.
        num_steps: the number of steps of the training run.
        records: the metrics of the steps so far, which checkpoints store. New steps are appended to it.
        status: receives the curves and the progress line. If None, the progress line is reported to the
            task after every step.
    """

    def __init__(
        self,
        config: TuningConfig,
        session: Session,
        num_steps: int,
        records: list[dict[str, Any]],
        status: StatusWriter | None = None,
    ) -> None:
        task = self._task = session.task
        self._device = session.world.device
        self._num_steps = num_steps
        self._records = records
        last_step = records[-1]["step"] if records else 0
        self._tracked = track_job(task, plain(config), config.trackers, step=last_step)
        self._before: dict[str, float | None] = {}
        if records and BEFORE_KEY in records[0]:
            self._tracked.log(records[0][BEFORE_KEY], step=0)
        self._tracked.log_records(records)
        self._time_left = TimeLeft()
        self._status = status
        self._report = status.report if status else task.tell

    def add_start(self, metrics: Mapping[str, float]) -> None:
        """Record the held-out metrics of the model before its first step."""
        if self._task.rank or not metrics:
            return
        self._before = {name: finite(value) for name, value in metrics.items()}
        if self._status:
            self._status.add_point(0, metrics)
        self._tracked.log(self._before, step=0)
        self._task.log.info(
            "before training: %s", ", ".join(f"{name} {value:.4g}" for name, value in metrics.items())
        )

    def add(self, step: int, metrics: Mapping[str, Any]) -> None:
        """Record the metrics of a step. All are numbers, except ``samples`` and ``tool_errors``."""
        if self._task.rank:
            return
        numbers = {name: value for name, value in metrics.items() if name not in _TEXTS}
        numbers["peak_memory_bytes"] = peak_memory_bytes(self._device)
        self._records.append(
            {"step": step, **metrics, **{name: finite(value) for name, value in numbers.items()}}
        )
        if self._status:
            self._status.add_point(step, {"tokens_per_second": self._status.tokens_per_second, **numbers})
        self._tracked.log(self._records[-1], step=step)
        self._tracked.flush()
        if step == 1 and self._before:
            self._records[-1] = {**self._records[-1], BEFORE_KEY: self._before}
        shown = _list_shown_metrics(numbers)
        names = [*shown, *(f"heldout_{name}" for name in shown)]
        names += [name for name in numbers if name.startswith(TASK_PREFIX)]
        phrases = [
            f"step {step} of {self._num_steps}",
            *(f"{name} {numbers[name]:.4g}" for name in names if name in numbers),
        ]
        self._task.log.info("%s", ", ".join(phrases))
        for name in filter(numbers.get, _WARNINGS):
            self._task.log.warning("step %d: %s", step, _WARNINGS[name])
        for error in metrics.get("tool_errors", ()):
            count = counted(error["count"], "episode")
            self._task.log.warning("step %d, in %s: %s", step, count, error["message"])
        left_seconds = self._time_left.after_step(step, self._num_steps)
        # The progress line has the step and the first metric.
        self._report(", ".join(phrases[:2]), left_seconds=left_seconds)

    def close(self, error: BaseException | None = None) -> None:
        """Flush the trackers, and report to them the error that ends the attempt, if any."""
        self._tracked.close(error)

    def hand_over(self, num_items: Mapping[str, int] | None = None) -> None:
        """Write the job's ``metrics`` output, and add tables and samples to the report.

        ``num_items`` gives the number of items that each task metric was computed on.
        """
        task = self._task
        records = self._records
        if task.rank:
            return
        with task.output("metrics/metrics.jsonl") as file:
            file.writelines(map(storage.dump_json, records))
        last_step = records[-1]["step"] if records else self._num_steps
        task.counters.add("train_steps", last_step)
        self._add_summary()
        self._add_task_metrics(num_items or {})
        counts = {
            warning: sum(bool(record.get(name)) for record in records) for name, warning in _WARNINGS.items()
        }
        notes = [
            f"In {count} of {len(records)} steps {warning}." for warning, count in counts.items() if count
        ]
        task.warn(*notes)
        self._add_errors()
        # Show the samples and episodes of the first and the last step.
        for record in records:
            if record["step"] in (1, last_step) and "samples" in record:
                items = [
                    {
                        "title": sample["prompt"],
                        "text": sample["answer"],
                        "note": f"reward {sample['reward']:.3g}",
                    }
                    for sample in record["samples"]
                ]
                task.report.texts(f"Samples of step {record['step']}", items=items)
        for step in sorted({1, last_step}.intersection(list_episode_steps(task.job_url))):
            self._add_episodes(step)

    def _add_errors(self) -> None:
        """Report the most common kinds of tool errors, each with its first message."""
        counts = Counter[str]()
        first_messages: dict[str, str] = {}
        for record in self._records:
            for error in record.get("tool_errors", ()):
                counts[error["kind"]] += error["count"]
                first_messages.setdefault(
                    error["kind"], f"first in step {record['step']:,}: {error['message']}"
                )
        commonest = counts.most_common(_MAX_ERROR_KINDS)
        notes = [f"In {counted(count, 'episode')}, {first_messages[kind]}" for kind, count in commonest]
        if len(counts) > len(commonest):
            notes.append(
                f"The job's log has {counted(len(counts) - len(commonest), 'further kind')} of error."
            )
        self._task.report.warn(f"Warnings of the tools of {self._task.job.name}", *notes)

    def _add_episodes(self, step: int) -> None:
        try:
            episodes = read_episodes(self._task.job_url, step)
        except FormatError as error:  # a node crashed while it was writing the episodes
            self._task.log.warning("the report lacks the episodes of step %d: %s", step, error)
            return
        items = [
            {
                "title": episode["title"],
                "text": "\n\n".join(f"[{turn['role']}]\n{turn['text']}" for turn in episode["turns"]),
                "note": episode["note"],
            }
            for episode in episodes
        ]
        self._task.report.texts(f"Episodes of step {step}", items=items)

    def _add_summary(self) -> None:
        """Report the main metrics: means over the first and last tenth of the steps, and held out."""
        rows = []
        for name in _list_shown_metrics(name for record in self._records for name in record):
            values = self._values(name)
            if not values:
                continue
            tenth = max(1, len(values) // 10)
            parts = (values[:tenth], values[-tenth:], self._values(f"heldout_{name}")[-1:])
            rows.append([name, *(f"{statistics.fmean(part):.4g}" if part else "" for part in parts)])
        columns = ["metric", "first tenth", "last tenth", "held out"]
        self._task.report.table(f"Training of {self._task.job.name}", columns=columns, rows=rows)

    def _add_task_metrics(self, num_items: Mapping[str, int]) -> None:
        """Report the first, the best and the last value of each metric of a task.

        Of several steps with the best value, the table names the one that the verdict has chosen.
        """
        counters = self._task.counters.values
        chosen_step = counters.get("result_step", counters.get("best_step"))
        before = self._records[0].get(BEFORE_KEY, {}) if self._records else {}
        rows = []
        for name, count in num_items.items():
            records = [{"step": 0, **before}, *self._records]
            values = {record["step"]: record[name] for record in records if record.get(name) is not None}
            if not values:
                continue
            task, _, metric = name.removeprefix(TASK_PREFIX).rpartition("/")
            choose = min if metric in LOWER_IS_BETTER else max
            best_value = choose(values.values())
            best_steps = [step for step, value in values.items() if value == best_value]
            best_step = next((step for step in best_steps if step == chosen_step), best_steps[0])
            last_step = max(values)
            cells = [f"{values[step]:.4g}" if step in values else "" for step in (0, last_step, best_step)]
            rows.append([task, metric, count, *cells, best_step])
        if rows:
            columns = ["task", "metric", "items", "before", "last", "best", "best at step"]
            self._task.report.table(f"{TASKS_TITLE}{self._task.job.name}", columns=columns, rows=rows)

    def _values(self, name: str) -> list[float]:
        return [record[name] for record in self._records if record.get(name) is not None]


def _list_shown_metrics(names: Iterable[str]) -> list[str]:
    """Return the names of the metrics to show: the reward, its terms in ``names``, then the others."""
    trained = {name.removeprefix("heldout_") for name in names}
    terms = sorted(name for name in trained if name.startswith(TERM_PREFIX))
    mtp_losses = sorted(name for name in trained if name.startswith("loss/mtp_"))
    return list(dict.fromkeys(["reward", *terms, *METHOD_LABELS, *mtp_losses]))
