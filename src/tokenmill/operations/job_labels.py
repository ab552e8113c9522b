"""The state of a job in words, for lines and tables."""

from tokenmill.executors.run_state import JobStatus
from tokenmill.html.units import duration, rate
from tokenmill.operations.watch import JobView


def shards_done(status: JobStatus) -> str:
    """Done shards of all, for people."""
    return "-" if status.num_shards is None else f"{status.done}/{status.num_shards}"


def left_words(view: JobView) -> str:
    """Remaining time of a job, for people; empty if unknown."""
    return "" if view.left_seconds is None else f"{duration(view.left_seconds)} left"


def state_word(status: JobStatus) -> str:
    """State of a job as people see it: between two shards it is planned for a moment, and still at work."""
    return "running" if status.state == "planned" and status.done else status.state


def pace_words(view: JobView, *, left: bool = True) -> str:
    """Shards per second, and with ``left`` the remaining time."""
    now = rate(view.rate) if view.rate else ""
    return ", ".join(text for text in (now, left_words(view) if left else "") if text)


def task_words(view: JobView) -> str:
    """Tasks that are alive, and those that are silent."""
    silent = f", {view.silent} silent" if view.silent else ""
    return f"{view.alive} alive{silent}" if view.alive or view.silent else ""
