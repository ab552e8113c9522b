"""The option ``--prometheus`` of ``status`` and the driver, which writes a run's metrics to a file."""

from collections.abc import Sequence
from typing import Annotated

import typer

from tokenmill import storage
from tokenmill.errors import ConfigError, TokenmillError
from tokenmill.operations import prometheus
from tokenmill.operations.watch import JobView

PrometheusOption = Annotated[
    str, typer.Option("--prometheus", metavar="FILE", help="Write metrics for Prometheus to FILE.")
]


def write_metrics(path: str, run_dir: str, views: Sequence[JobView]) -> None:
    """Overwrite the file at ``path`` with the run's current metrics.

    Raises:
        ConfigError: the file cannot be written.
    """
    try:
        prometheus.write(path, storage.absolute(run_dir), views)
    except (OSError, TokenmillError) as error:
        raise ConfigError(
            "the file for Prometheus cannot be written",
            where=path,
            got=str(error),
            fix="pass another file to --prometheus",
        ) from error
