"""Store the evaluation results of each training step while the training job is running.

``in_training`` uses this module. It writes to the job's progress folder, where the files
survive a failed attempt. The details are written first, so a results file marks a step as done. At the end,
the files become the job's outputs, laid out as in an evaluation of many checkpoints:

    progress/details/step-000500.jsonl ──▶ details/step-000500/00000.jsonl
    progress/results/step-000500.json  ──▶ results/step-000500.json
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from tokenmill import storage
from tokenmill.errors import InputError
from tokenmill.evaluation.analysis.tracking import record_of_results, scores_of
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import report, summarise
from tokenmill.run_folder.files.checkpoint_index import step_folder
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.ledger import JobFolder

Results = Mapping[str, Any]


class StepResults:
    """Store of per-step results in a job's progress folder."""

    def __init__(self, task: Task) -> None:
        self._task = task

    def steps(self) -> list[int]:
        """Return the steps that this attempt or an earlier one has evaluated, in order."""
        names = storage.list_names(storage.join(self._task.progress_url, "results"))
        return sorted(int(name.removeprefix("step-").removesuffix(".json")) for name in names)

    def keep(self, step: int, header: Record, records: Sequence[Record]) -> Results:
        """Write or overwrite the details and results of a step, and return the results."""
        results = summarise(header, records)
        lines = b"".join(map(storage.dump_json, [header, *records]))
        storage.write_atomic(self._details(step), lines)
        storage.write_atomic(self._results(step), storage.dump_json(results, indent=1))
        scores = ", ".join(f"{name} {value:.4f}" for name, value in scores_of(results).items())
        self._task.log.info("step %d: %s", step, scores)
        return results

    def inherit(self) -> None:
        """Copy the results of earlier steps from the previous job folders of this training job."""
        history = TrainingHistory(JobFolder(self._task.job_url))
        own_steps = self.steps()
        for segment in history.segments[:-1]:  # the last segment is this job folder
            if not history.is_own(segment.folder):
                continue
            earlier = StepResults(replace(self._task, job_url=segment.folder.url))
            for step in earlier.steps():
                if segment.start.step < step <= segment.last_step and step not in own_steps:
                    details = storage.read_bytes(earlier._details(step))
                    storage.write_atomic(self._details(step), details)
                    results = storage.read_bytes(earlier._results(step))
                    storage.write_atomic(self._results(step), results)

    def read_record(self, step: int) -> dict[str, Any]:
        """Return the scores of an evaluated step, in the form that is sent to trackers."""
        return record_of_results(storage.read_json(self._results(step)))

    def write_outputs(self) -> None:
        """Turn all stored steps into outputs of the job, and plot the scores.

        Raises:
            InputError: no step was evaluated.
        """
        steps = self.steps()
        if not steps:
            raise InputError("no training step was evaluated", where=self._task.progress_url)
        curves: dict[str, list[tuple[int, float]]] = {}
        for step in steps:
            name = _name(step)
            self._task.adopt(self._details(step), f"details/{name}/00000.jsonl")
            self._task.adopt(self._results(step), f"results/{name}.json")
            results = storage.read_json(self._results(step))
            for benchmark, value in scores_of(results).items():
                curves.setdefault(benchmark, []).append((step, value))
        self._task.report.series("Scores", x_label="step", y_label="score", lines=curves)
        report(results, self._task, _name(steps[-1]))
        self._task.counters.add("evaluated_steps", len(steps))

    def _details(self, step: int) -> str:
        """Return the URL of a step's details file in the progress folder."""
        return storage.join(self._task.progress_url, "details", f"{_name(step)}.jsonl")

    def _results(self, step: int) -> str:
        """Return the URL of a step's results file in the progress folder."""
        return storage.join(self._task.progress_url, "results", f"{_name(step)}.json")


def _name(step: int) -> str:
    """Return a step's name, such as ``step-000500``, which is also that of its checkpoint folder."""
    return step_folder("", step).lstrip("/")
