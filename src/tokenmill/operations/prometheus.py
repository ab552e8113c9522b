"""Write the metrics of a run as a text file for Prometheus.

Point the textfile collector of node_exporter at the file's folder:

    tokenmill run ... --prometheus /var/lib/node_exporter/lines.prom

The file is replaced atomically, so a scrape never sees a mixture. Counters may decrease when a shard is
withdrawn or a run is restarted; Prometheus treats that as a counter reset.

The format: https://prometheus.io/docs/instrumenting/exposition_formats/
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, get_args

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.operations.goodput import TrainingView
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.files.events import EventKind, count_events

_STATES = ("waiting", "planned", "running", "complete", "failed", "cancelled", "stopped")
_LINE_STARTS = (b"# HELP tokenmill_", b"# TYPE tokenmill_", b"tokenmill_")
"""Every line of a metrics file that tokenmill wrote starts with one of these prefixes."""
_MAX_LINE_BYTES = 1 << 16
Labels = Mapping[str, str]
Sample = tuple[Labels, float]


@dataclass(frozen=True)
class _Metric:
    """The definition of one Prometheus metric, whose samples are computed for each job."""

    name: str
    kind: str
    help: str
    value: Callable[[JobView], Any]
    """Computes the metric for a job, or returns None if it is unknown.

    The result is a number. If ``label`` is set, it is a mapping from the label's values to numbers.
    """
    label: str = ""

    def samples(self, view: JobView) -> list[Sample]:
        value = self.value(view)
        if value is None:
            return []
        return [({self.label: key}, item) for key, item in value.items()] if self.label else [({}, value)]


def _count_shards_by_state(view: JobView) -> dict[str, float]:
    status = view.status
    num_started = status.done + status.failed + status.running
    waiting = max(0, (status.num_shards or 0) - num_started)
    return {"done": status.done, "failed": status.failed, "running": status.running, "waiting": waiting}


def _training_gauge(
    name: str, help_text: str, value: Callable[[TrainingView], Any], label: str = ""
) -> _Metric:
    """Define a gauge that only training jobs have.

    Training metrics are not counters, because the step can decrease.
    """
    return _Metric(
        name, "gauge", help_text, lambda view: value(view.training) if view.training else None, label
    )


_METRICS = (
    _Metric("shards", "gauge", "Shards of a job by state.", _count_shards_by_state, label="state"),
    _Metric(
        "job_state",
        "gauge",
        "1 for the state that a job is in.",
        lambda view: {state: float(view.status.state == state) for state in _STATES},
        label="state",
    ),
    _Metric("shards_per_second", "gauge", "Shards done per second now.", lambda view: view.rate),
    _Metric(
        "left_seconds",
        "gauge",
        "Estimated seconds until the last shard of a job is done; -1 if unknown.",
        lambda view: -1.0 if view.left_seconds is None else view.left_seconds,
    ),
    _Metric(
        "tasks",
        "gauge",
        "Live and unresponsive tasks of the newest launch.",
        lambda view: {"alive": view.alive, "silent": view.silent},
        label="state",
    ),
    _Metric(
        "attempts_total",
        "counter",
        "Attempts at shards by outcome; running ones have none yet.",
        lambda view: view.usage.attempts,
        label="outcome",
    ),
    _Metric(
        "failures_total",
        "counter",
        "Failed and lost attempts by class.",
        lambda view: view.usage.failures,
        label="class",
    ),
    _Metric("launches_total", "counter", "Launches recorded.", lambda view: view.usage.launches),
    _Metric("task_seconds_total", "counter", "Seconds of all tasks.", lambda view: view.usage.task_seconds),
    _Metric("core_hours_total", "counter", "Core-hours requested.", lambda view: view.usage.core_hours),
    _Metric("used_core_hours_total", "counter", "CPU hours used.", lambda view: view.usage.used_core_hours),
    _Metric(
        "wasted_core_hours_total",
        "counter",
        "Core-hours requested by attempts whose work is discarded.",
        lambda view: view.usage.wasted_core_hours,
    ),
    _Metric("gpu_hours_total", "counter", "GPU-hours requested.", lambda view: view.usage.gpu_hours),
    _Metric("cost_total", "counter", "Price of the requested hours.", lambda view: view.usage.cost),
    _Metric("max_memory_bytes", "gauge", "Largest memory of a task.", lambda view: view.usage.max_rss_bytes),
    _Metric(
        "asked_memory_bytes", "gauge", "Memory requested per task.", lambda view: view.usage.memory_bytes
    ),
    _Metric(
        "main_counter",
        "gauge",
        "Main counters of a job's entry; estimated while the job runs.",
        lambda view: view.counters,
        label="name",
    ),
    _training_gauge("training_step", "Last completed step.", lambda training: training.step),
    _training_gauge(
        "training_planned_steps", "Total steps of the training run.", lambda training: training.num_steps
    ),
    _training_gauge("training_loss", "Loss of the last step.", lambda training: training.loss),
    _training_gauge(
        "training_tokens_per_second",
        "Recent speed of the whole gang; 0 while no attempt is training.",
        lambda training: training.tokens_per_second,
    ),
    _training_gauge(
        "checkpoint_step", "Step of the last checkpoint.", lambda training: training.checkpoint_step
    ),
    _training_gauge(
        "checkpoint_age_seconds",
        "Age of the last checkpoint.",
        lambda training: training.checkpoint_age_seconds,
    ),
    _training_gauge(
        "checkpoint_timestamp_seconds",
        "Time of the last checkpoint.",
        lambda training: training.checkpoint_time,
    ),
    _training_gauge(
        "goodput_ratio", "Share of wall-clock time in productive steps.", lambda training: training.goodput
    ),
    _training_gauge(
        "training_wall_seconds",
        "Wall-clock time by activity.",
        lambda training: training.seconds,
        label="part",
    ),
)


def render(
    run_url: str,
    views: Sequence[JobView],
    requests: Mapping[str, float] | None = None,
    now: float | None = None,
    events: Mapping[str, int] | None = None,
) -> str:
    """Format the metrics of a run in Prometheus' text format.

    Args:
        run_url: folder of the run; the label ``run`` of every sample.
        views: the jobs.
        requests: requests to object stores that this process has made, by method.
        now: time of the poll, in seconds since 1970.
        events: numbers of the run's events by kind; None if unknown.
    """
    run_label = {"run": run_url}
    lines: list[str] = []
    for metric in _METRICS:
        samples = [
            ({**run_label, "job": view.status.name, **labels}, value)
            for view in views
            for labels, value in metric.samples(view)
        ]
        lines += _format_family(metric.name, metric.kind, metric.help, samples)

    request_samples: list[Sample] = [
        ({**run_label, "method": method}, count) for method, count in (requests or {}).items()
    ]
    lines += _format_family(
        "store_requests_total", "counter", "Requests to object stores of this process.", request_samples
    )

    if events is not None:
        # Export every kind of event from the start, even at 0, since PromQL's increase() misses the first
        # sample of a series.
        event_counts = dict.fromkeys(get_args(EventKind), 0) | dict(events)
        event_samples: list[Sample] = [
            ({**run_label, "kind": kind}, count) for kind, count in event_counts.items()
        ]
        lines += _format_family("events_total", "counter", "Events of the run by kind.", event_samples)

    poll_time = time.time() if now is None else now
    lines += _format_family(
        "look_timestamp_seconds", "gauge", "Time of the last poll.", [(run_label, poll_time)]
    )
    return "\n".join(lines) + "\n"


def write(url: str, run_url: str, views: Sequence[JobView]) -> None:
    """Atomically replace the file at ``url`` with the current metrics of a run.

    Raises:
        IdentityError: the file holds something other than tokenmill's metrics. This is checked because its
            path may come from a run's saved options.
    """
    if not _is_replaceable(url):
        raise IdentityError("the existing file does not hold tokenmill's metrics, so it is not overwritten")
    text = render(run_url, views, storage.requests(), events=count_events(run_url))
    storage.write_atomic(url, text.encode(), durable=False)


def _is_replaceable(url: str) -> bool:
    """Return whether a file is missing, is empty as from ``mktemp``, or has only our metrics."""
    if not storage.exists(url):
        return True
    if storage.is_local(url) and not storage.local_path(url).is_file():  # a device or a pipe
        return False
    with storage.open_input(url) as file:
        lines = iter(lambda: file.readline(_MAX_LINE_BYTES), b"")
        return all(line.startswith(_LINE_STARTS) or line.isspace() for line in lines)


def _format_family(
    name: str, kind: str, help_text: str, samples: Sequence[tuple[Labels, float]]
) -> list[str]:
    """Format one metric family: its HELP and TYPE lines, then a line for each sample."""
    if not samples:
        return []
    full_name = f"tokenmill_{name}"
    lines = [f"# HELP {full_name} {help_text}", f"# TYPE {full_name} {kind}"]
    for labels, value in samples:
        label_text = ",".join(f'{key}="{_escape(label)}"' for key, label in labels.items())
        lines.append(f"{full_name}{{{label_text}}} {_format_number(value)}")
    return lines


def _format_number(value: float) -> str:
    """Format a sample's value, without a decimal point if it is a whole number below 1e15."""
    return str(int(value)) if float(value).is_integer() and abs(value) < 1e15 else repr(float(value))


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
