"""Format a training job's progress and goodput, and collect a run's recent events.

`tokenmill status`, the report and the web UI share these texts.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from tokenmill.executors.waiting.episodes import WaitEpisode
from tokenmill.operations.goodput import PARTS
from tokenmill.run_folder.files.events import read_events
from tokenmill.run_folder.reporting.units import duration, si


def progress_label(training: Mapping[str, Any]) -> str:
    """Describe the step and the last checkpoint, from the plain values of a ``TrainingView``."""
    texts = [f"step {training['step']:,} of {training['num_steps']:,}"]
    if training.get("reward") is not None:
        texts.append(f"reward {training['reward']:.4g}")
    elif training["loss"] is not None:
        texts.append(f"loss {training['loss']:.4g}")
    if training["tokens_per_second"]:
        texts.append(f"{si(round(training['tokens_per_second']))} tokens/s")
    if training["step"] == training["num_steps"] and not training["checkpoint_step"]:
        return ", ".join(texts)  # a short alignment job writes only its result, and no checkpoints
    if not training["checkpoint_step"]:
        return f"{', '.join(texts)}; no checkpoint yet"
    checkpoint = f"last checkpoint at step {training['checkpoint_step']:,}"
    age_seconds = training["checkpoint_age_seconds"]
    if age_seconds is not None:
        checkpoint += f", {duration(age_seconds)} ago"
    return f"{', '.join(texts)}; {checkpoint}"


def goodput_label(training: Mapping[str, Any]) -> str:
    """Describe the goodput, from the plain values of a ``TrainingView``."""
    label = f"goodput {100 * training['goodput']:.1f} % of {duration(training['wall_seconds'])}"
    num_unreadable = training["num_unreadable"]
    return f"{label} (unreadable files in the job's status/: {num_unreadable})" if num_unreadable else label


def goodput_rows(training: Mapping[str, Any]) -> list[tuple[str, str, str, str]]:
    """Return (key, label, duration, percentage) for each activity on which a training job spent time.

    Activities that took less than 5 ms are left out.
    """
    wall_seconds = training["wall_seconds"]
    return [
        (part, label, duration(seconds), f"{100 * seconds / wall_seconds:.1f} %")
        for part, label in PARTS.items()
        if (seconds := training["seconds"][part]) >= 0.005
    ]


def collect_events(run_url: str, num_recent: int) -> dict[str, Any]:
    """Return a run's event counts by kind, its newest events, and the errors from reading them."""
    problems: list[str] = []
    events = list(read_events(run_url, on_error=problems.append).values())
    return {
        "counts": dict(Counter(event.kind for event in events)),
        "recent": [asdict(WaitEpisode(run_url, event.job).retell(event)) for event in events[-num_recent:]],
        "unreadable": problems,
    }
