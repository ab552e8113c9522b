"""Trackers of other projects, where they are installed: TensorBoard, Weights & Biases, trackio."""

import importlib
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from tokenmill import storage
from tokenmill.errors import ConfigError, MissingExtraError
from tokenmill.telemetry import Number, Tracker

TrackerKind = Literal["tensorboard", "wandb", "trackio"]
Rows = Sequence[Mapping[str, str | Number]]


class Trackers:
    """Tells several trackers."""

    def __init__(self, trackers: Sequence[Tracker]) -> None:
        self._trackers = trackers

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        for tracker in self._trackers:
            tracker.log(metrics, step=step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record rows of texts and numbers, in the trackers that show such."""
        for tracker in self._trackers:
            if isinstance(tracker, TensorBoard | Online):
                tracker.log_table(name, rows, step=step)

    def close(self) -> None:
        """Flush and end."""
        for tracker in self._trackers:
            tracker.close()


class TensorBoard:
    """Event files in a folder.

    Args:
        folder: a local path or URL.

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
        module = _imported("torch.utils.tensorboard", "tensorboard")
        self._writer: Any = module.SummaryWriter(str(storage.local_path(folder)))

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        for name, value in metrics.items():
            self._writer.add_scalar(name, value, step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record rows as a block of code, in which TensorBoard reads no Markdown."""
        text = "\n\n".join("\n".join(f"{key}: {value}" for key, value in row.items()) for row in rows)
        self._writer.add_text(name, textwrap.indent(text, "    "), step)

    def close(self) -> None:
        """Flush and end."""
        self._writer.close()


class Online:
    """wandb or trackio, which have one interface.

    Args:
        package: its name.
        project: under which the run is shown.

    Raises:
        MissingExtraError: the package is missing.
    """

    def __init__(self, package: str, project: str) -> None:
        self._module = _imported(package, package)
        self._module.init(project=project)

    def log(self, metrics: Mapping[str, Number], *, step: int) -> None:
        """Record metrics of one step."""
        self._module.log(dict(metrics), step=step)

    def log_table(self, name: str, rows: Rows, *, step: int) -> None:
        """Record rows as a table."""
        table = self._module.Table(columns=list(rows[0]), data=[list(row.values()) for row in rows])
        self._module.log({name: table}, step=step)

    def close(self) -> None:
        """Flush and end."""
        self._module.finish()


def open_trackers(kinds: Sequence[TrackerKind], folder: str, *, project: str) -> Trackers:
    """Trackers by name.

    Args:
        kinds: their names.
        folder: of the run; TensorBoard writes below it.
        project: name of the project for those that are online.

    Raises:
        ConfigError: TensorBoard cannot write to the folder.
        MissingExtraError: a package is missing.
    """
    return Trackers(
        [
            TensorBoard(storage.join(folder, "tensorboard"))
            if kind == "tensorboard"
            else Online(kind, project)
            for kind in kinds
        ]
    )


def _imported(module: str, package: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise MissingExtraError(
            f"the tracker {package} is not installed", where="trackers", fix=f"pip install {package}"
        ) from error
