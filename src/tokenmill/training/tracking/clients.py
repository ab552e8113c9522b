"""A client for each experiment tracker: TensorBoard, W&B, MLflow and trackio.

A client's constructor creates the job's run in the tracker, or continues it. Its argument ``kept_step`` is
the last step that is still valid, such as the step of the checkpoint from which the job resumes. Any call may
raise the tracker's own errors. ``sender.Sender`` calls the clients from a thread, and retries after an error.
"""

import importlib
import json
import math
import re
import tempfile
import textwrap
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal, Protocol

from tokenmill import storage
from tokenmill.base.internals import missing_internal
from tokenmill.config.differences import flatten, join_keys
from tokenmill.operations.curves.logged_steps import on_usual_sample
from tokenmill.run_folder.files.removal import Remover
from tokenmill.run_folder.reporting.telemetry import Number
from tokenmill.training.tracking.target import TrackerTarget

Ending = Literal["complete", "stopped", "failed", "running", "superseded"]
"""The state in which a job leaves its run in a tracker. A rollback leaves it as superseded."""
NO_STEP = -1
"""The last step of a run without steps. It is below 0, the step at which an external model is evaluated."""
_WANDB_FINISH_SECONDS = 20
_MAX_MLFLOW_PARAMETER = 6000
"""The maximum length of an MLflow parameter's value, in characters."""
_MAX_MLFLOW_METRICS = 1000
"""The maximum number of metrics in one MLflow request, which the server stores in one transaction."""


@dataclass(frozen=True, slots=True)
class TrackedStep:
    """Everything that a job logged at one step.

    The records are references to the job's own, not copies, because a history can be long.
    """

    step: int
    records: list[Mapping[str, Any]] = field(default_factory=list)
    time: float = field(default_factory=time.time)

    @property
    def metrics(self) -> dict[str, Number]:
        """The finite numbers in the step's records, by name."""
        numbers = {
            name: value
            for record in self.records
            for name, value in record.items()
            if name != "step" and isinstance(value, int | float) and math.isfinite(value)
        }
        # The last step may be evaluated on a larger held-out sample. Keep the curve on the usual sample, and
        # report the other loss under its own name.
        metrics = dict(on_usual_sample(numbers))
        has_larger_sample = metrics != numbers
        if has_larger_sample and "heldout_loss" in numbers:
            metrics["last_heldout_loss"] = numbers["heldout_loss"]
        return metrics

    @property
    def samples(self) -> list[Mapping[str, Any]]:
        """The generated text samples in the step's records, as rows of a table."""
        return [row for record in self.records for row in record.get("samples", ())]


class TrackerClient(Protocol):
    """An open run in a tracker."""

    last_step: int
    """The last step that the tracker had when the run was opened."""

    def send(self, steps: Sequence[TrackedStep]) -> None:
        """Append steps to the run."""

    def finish(self, ending: Ending) -> None:
        """Flush and close the run."""


class _TensorBoard:
    """A client that writes TensorBoard event files.

    A purge marker hides the steps that an earlier attempt wrote after its checkpoint. A small file,
    ``last_step``, records the last step that was written.
    """

    def __init__(self, target: TrackerTarget, kept_step: int) -> None:
        folder = storage.join(target.folder, "tensorboard")
        self._mark = storage.join(folder, "last_step")
        written = storage.read_bytes(self._mark) if storage.exists(self._mark) else b""
        self.last_step = int(written or NO_STEP)
        if target.may_rewind:
            self.last_step = min(self.last_step, kept_step)
        storage.write_atomic(self._mark, b"%d" % self.last_step)
        module = importlib.import_module("torch.utils.tensorboard")
        self._writer = module.SummaryWriter(str(storage.local_path(folder)), purge_step=self.last_step + 1)
        if self.last_step == NO_STEP:
            names = {"name": target.name, "project": target.project, "tags": target.options.tags}
            self._add_text("config", json.dumps({**names, "config": target.config}, indent=2), 0)

    def _add_text(self, name: str, text: str, step: int) -> None:
        # The indentation makes TensorBoard show the text as code, instead of rendering it as Markdown.
        self._writer.add_text(name, textwrap.indent(text, "    "), step)

    def send(self, steps: Sequence[TrackedStep]) -> None:
        for tracked in steps:
            for name, value in tracked.metrics.items():
                self._writer.add_scalar(name, value, tracked.step, tracked.time)
            if tracked.samples:
                texts = (
                    "\n".join(f"{key}: {value}" for key, value in row.items()) for row in tracked.samples
                )
                self._add_text("samples", "\n\n".join(texts), tracked.step)
        self._writer.flush()
        storage.write_atomic(self._mark, b"%d" % steps[-1].step, durable=False)

    def finish(self, ending: Ending) -> None:
        self._writer.close()


def _build_log_entry(module: Any, step: TrackedStep) -> dict[str, Any]:
    """Return a step's metrics and its table of samples, for W&B or trackio, which share an API."""
    if not step.samples:
        return dict(step.metrics)
    table = module.Table(columns=list(step.samples[0]), data=[list(row.values()) for row in step.samples])
    return {**step.metrics, "samples": table}


def _list_offline_runs(folder: Path, run_id: str) -> list[str]:
    """Return the names of W&B's offline folders for a job's runs, excluding copies that a user made."""
    name_pattern = re.compile(rf"offline-run-[\d_]+-{re.escape(run_id)}(-rollback-\d+)?(-\d+)?")
    return [path.name for path in folder.glob("wandb/offline-run-*") if name_pattern.fullmatch(path.name)]


def _remove_offline_run(folder: Path, name: str) -> None:
    """Remove an offline folder of W&B, unless it is behind a link.

    W&B chooses the file names inside it, so any name is accepted.
    """
    Remover(str(folder), ".+").remove_tree(f"wandb/{name}", with_links=True)


class _Wandb:
    """A client for a W&B run.

    W&B cannot continue a run in offline mode. So the whole history is written to a new offline run, which
    then replaces the earlier ones.
    """

    def __init__(self, target: TrackerTarget, kept_step: int) -> None:
        self._module = importlib.import_module("wandb")
        is_local = storage.is_local(target.folder)
        folder = storage.local_path(target.folder if is_local else tempfile.gettempdir())
        storage.make_folders(str(folder))
        # With its defaults, W&B would capture the task's output, and wait indefinitely for its server at
        # exit.
        settings: dict[str, Any] = {"console": "off", "silent": True}
        if "finish_timeout" in getattr(self._module.Settings, "model_fields", ()):
            settings |= {"finish_timeout": _WANDB_FINISH_SECONDS, "finish_timeout_raises": True}
        self._kept_step = kept_step
        self._folder = folder
        self._replaced = _list_offline_runs(folder, target.id)
        if self._replaced:
            time.sleep(1)  # offline folders are named by the second, and the new name must differ
        self._run = self._module.init(
            id=target.id + target.suffix,
            resume="allow",
            reinit="create_new",
            entity=target.options.entity or None,
            project=target.project,
            group=target.group,
            name=target.name + target.suffix,
            tags=target.options.tags,
            config=dict(target.config),
            allow_val_change=True,
            dir=str(folder),
            settings=settings,
        )
        self._is_offline = bool(self._run.offline)
        self.last_step = NO_STEP if self._is_offline else self._run.step - 1

    def send(self, steps: Sequence[TrackedStep]) -> None:
        for tracked in steps:
            self._run.log(_build_log_entry(self._module, tracked), step=tracked.step, commit=True)
        # Remove the earlier offline runs only once the new one has caught up with the steps to keep.
        while self._replaced and self._is_offline and steps[-1].step >= self._kept_step:
            _remove_offline_run(self._folder, self._replaced.pop())

    def finish(self, ending: Ending) -> None:
        if ending == "superseded":
            self._run.tags = (*(self._run.tags or ()), ending)
        if ending == "stopped":
            self._run.mark_preempting()
        self._run.finish(exit_code=0 if ending in ("complete", "running", "superseded") else 1)


class _Trackio:
    """A client for a trackio run. trackio has no tags, and finds a run by its name."""

    def __init__(self, target: TrackerTarget, kept_step: int) -> None:
        self._module = importlib.import_module("trackio")
        self._run = self._module.init(
            project=target.project,
            name=f"{target.name}-{target.id[:6]}{target.suffix}".replace("/", "-"),
            group=target.group,
            config={**target.config, "tags": list(target.options.tags)},
            resume="allow",
            embed=False,
        )
        if not hasattr(self._run, "_next_step"):  # guessing the step would send steps twice, or skip them
            self._run.finish()
            raise missing_internal("trackio.Run._next_step", "the tracker trackio")
        self.last_step = int(self._run._next_step) - 1  # trackio has no public attribute for this

    def send(self, steps: Sequence[TrackedStep]) -> None:
        for tracked in steps:
            self._run.log(_build_log_entry(self._module, tracked), step=tracked.step)

    def finish(self, ending: Ending) -> None:
        self._run.finish()


class _Mlflow:
    """A client for an MLflow run.

    The server chooses run ids, so the run is found by the tag ``tokenmill_id``. The metric ``step`` records
    the last step that was sent.
    """

    def __init__(self, target: TrackerTarget, kept_step: int) -> None:
        self._entities = importlib.import_module("mlflow.entities")
        client = importlib.import_module("mlflow").MlflowClient(target.options.mlflow_uri or None)
        self._client = client
        experiment = client.get_experiment_by_name(target.project)
        experiment_id = experiment.experiment_id if experiment else client.create_experiment(target.project)
        run_id = target.id + target.suffix
        existing_runs = client.search_runs([experiment_id], f"tags.tokenmill_id = '{run_id}'")
        tags = dict.fromkeys(map(_mlflow_name, target.options.tags), "true") | {"tokenmill_id": run_id}
        if existing_runs:
            run = existing_runs[0]
        else:
            run = client.create_run(experiment_id, tags=tags, run_name=target.name + target.suffix)
        self._id = run.info.run_id
        # MLflow does not let a parameter change, but options such as the layout may change between attempts.
        # So only new parameters are logged.
        new_parameters = [
            self._entities.Param(name, value)
            for name, value in _format_parameters(target.config)
            if name not in run.data.params
        ]
        client.log_batch(self._id, params=new_parameters, synchronous=True)
        client.update_run(self._id, status="RUNNING")
        self.last_step = int(run.data.metrics.get("step", NO_STEP))

    def send(self, steps: Sequence[TrackedStep]) -> None:
        batch: list[Any] = []
        for tracked in steps:
            if tracked.samples:
                self._client.log_dict(
                    self._id, {"samples": tracked.samples}, f"samples/{tracked.step:06d}.json"
                )
            if len(batch) + len(tracked.metrics) >= _MAX_MLFLOW_METRICS:
                self._client.log_batch(self._id, batch, synchronous=True)
                batch = []
            batch += [
                self._entities.Metric(
                    _mlflow_name(name), float(value), int(1000 * tracked.time), tracked.step
                )
                for name, value in {**tracked.metrics, "step": tracked.step}.items()
            ]
        self._client.log_batch(self._id, batch, synchronous=True)

    def finish(self, ending: Ending) -> None:
        if ending == "superseded":
            self._client.set_tag(self._id, ending, "true")
        statuses = {"complete": "FINISHED", "stopped": "KILLED", "superseded": "KILLED", "failed": "FAILED"}
        if status := statuses.get(ending):
            self._client.set_terminated(self._id, status)


def _mlflow_name(name: str) -> str:
    """Replace the characters that MLflow does not allow in a name with underscores."""
    return re.sub(r"[^\w./ -]", "_", name)


def _format_parameters(config: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each option of a nested config as the name and the value of an MLflow parameter."""
    for keys, value in flatten(config):
        yield _mlflow_name(join_keys(keys)), str(value)[:_MAX_MLFLOW_PARAMETER]


CLIENTS: dict[str, Callable[[TrackerTarget, int], TrackerClient]] = {
    "tensorboard": _TensorBoard,
    "wandb": _Wandb,
    "mlflow": _Mlflow,
    "trackio": _Trackio,
}
"""For each tracker, the function that opens a run, given the target and the last valid step."""
