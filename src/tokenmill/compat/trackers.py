"""Experiment trackers that start a new tracker run when opened, and log in the caller's thread.

Deprecated: use ``tokenmill.training.tracking.tracked_job.track_job``.
"""

import importlib
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from tokenmill import storage
from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.run_folder.reporting.telemetry import Number, Tracker

TrackerKind = Literal["tensorboard", "wandb", "trackio"]
Rows = Sequence[Mapping[str, str | Number]]


class Trackers:
    """Forwards metrics and tables to several trackers."""

    def __init__(self, trackers: Sequence[Tracker]) -> None:
        self._trackers = trackers

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        for tracker in self._trackers:
            tracker.log(metrics, step=step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record a table in the trackers that support tables."""
        for tracker in self._trackers:
            if isinstance(tracker, TensorBoard | OnlineTracker):
                tracker.log_table(name, rows, step=step)

    def close(self) -> None:
        """Flush and close."""
        for tracker in self._trackers:
            tracker.close()


class TensorBoard:
    """Writes TensorBoard event files to a local folder.

    Raises:
        ConfigError: the folder is not on this machine.
        MissingExtraError: the package tensorboard is missing.
    """

    def __init__(self, folder: str) -> None:
        if not storage.is_local(folder):
            raise ConfigError(
                "TensorBoard's files need a local folder",
                where="trackers",
                got=folder,
                fix="use wandb or trackio, or read metrics.jsonl",
            )
        module = _import_tracker("torch.utils.tensorboard", "tensorboard")
        self._writer: Any = module.SummaryWriter(str(storage.local_path(folder)))

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        for name, value in metrics.items():
            self._writer.add_scalar(name, value, step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record rows as a code block, so that TensorBoard does not render them as Markdown."""
        text = "\n\n".join("\n".join(f"{key}: {value}" for key, value in row.items()) for row in rows)
        self._writer.add_text(name, textwrap.indent(text, "    "), step)

    def close(self) -> None:
        """Flush and close."""
        self._writer.close()


class OnlineTracker:
    """Logs to wandb or trackio, which share an API.

    Raises ``MissingExtraError`` if ``package`` is not installed.
    """

    def __init__(self, package: str, project: str) -> None:
        self._module = _import_tracker(package, package)
        self._module.init(project=project)

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        self._module.log(dict(metrics), step=step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record rows as a table."""
        table = self._module.Table(columns=list(rows[0]), data=[list(row.values()) for row in rows])
        self._module.log({name: table}, step=step)

    def close(self) -> None:
        """Flush and close."""
        self._module.finish()


def open_trackers(kinds: Sequence[TrackerKind], folder: str, *, project: str) -> Trackers:
    """Open trackers by name. TensorBoard writes below ``folder``; the others log to ``project``.

    Raises:
        ConfigError: TensorBoard cannot write to the folder.
        MissingExtraError: a package is missing.
    """
    trackers: list[Tracker] = []
    for kind in kinds:
        if kind == "tensorboard":
            trackers.append(TensorBoard(storage.join(folder, "tensorboard")))
        else:
            trackers.append(OnlineTracker(kind, project))
    return Trackers(trackers)


def _import_tracker(module: str, package: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise MissingExtraError(
            f"the tracker {package} is not installed", where="trackers", fix=install_hint(package)
        ) from error
