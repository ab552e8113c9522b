"""Format the summary of a plan in at most 15 lines, however many jobs and warnings it has.

`tokenmill plan` prints these lines first. Messages that do not fit are shown in full by ``--details``.
"""

import math
import re
import textwrap
from collections.abc import Sequence

from tokenmill.operations.planning.summary import PlanSummary
from tokenmill.run_folder.jobs.job import Recipe
from tokenmill.run_folder.reporting import units
from tokenmill.run_folder.secrets.streams import clean_text

MAX_LINES = 15
_MAX_LINES_BEFORE_ERROR = 5
_WIDTH = 80
_LABEL_WIDTH = 9
_MAX_NAMES_WIDTH = 44
_NO_STOPS = "none: no check has found a reason to refuse the run"
_MAX_MESSAGE_LINES = 3
_MIN_SHOWN_FILES = 1000
_BASIS_DESCRIPTIONS = {
    "budget": "by its budget; less if the text is short",
    "measured": "at the speed measured in this run",
    "hardware": "predicted from the hardware's figures",
    "typical": "a rough guess at a typical speed",
    "workload": "a rough guess; `plan --pilot` measures it",
}
"""The description of each source of a time estimate, by ``Duration.basis``."""


def print_summary(summary: PlanSummary, recipe: Recipe, *, has_details: bool) -> None:
    """Print the summary of a plan. With ``has_details``, also print the truncated messages in full."""
    lines, truncated = format_summary(summary, recipe, has_details=has_details)
    if has_details:
        lines.append("")
        if truncated:
            lines += [*truncated, ""]
    print("\n".join(lines))


def format_summary(summary: PlanSummary, recipe: Recipe, *, has_details: bool) -> tuple[list[str], list[str]]:
    """Return the summary in at most ``MAX_LINES`` lines of 80 columns, and the messages that were cut."""
    lines = _wrap("recipe", _describe_jobs(summary, recipe), 1)
    max_lines = _MAX_LINES_BEFORE_ERROR if summary.is_refused else MAX_LINES
    if summary.num_complete < summary.num_jobs and not summary.is_refused:
        for index, text in enumerate(_describe_time(summary, recipe)):
            lines += _wrap("" if index else "time", text, 1)
        lines += _wrap("on", summary.runs_on, 2)
        lines += _wrap("nodes", _describe_node_range(summary), 2)
        if summary.groups:
            lines += _wrap("queue", _describe_groups(summary), 1)
        lines += _wrap("repeats", summary.repeats, 2)
        lines += _wrap("disk", _describe_disk(summary, recipe), 1)
        lines += _wrap("", _describe_copies(recipe), 1)
        lines += _wrap("files", _describe_files(summary), 1)
        lines += _wrap("cost", _describe_cost(summary), 1)
        lines += _wrap("billed", _describe_bill(summary), 2)

    # Add the messages while there is room. One line is kept free for the closing line.
    messages = [("stops", text) for text in summary.stops or [_NO_STOPS]]
    messages += [("skipped", text) for text in summary.unchecked]
    # A logged warning may have the label already, since `run` prints it as it is.
    messages += [("warning", text.removeprefix("warning: ")) for text in summary.warnings]
    truncated = []
    for label, text in messages:
        num_free_lines = min(_MAX_MESSAGE_LINES, max_lines - 1 - len(lines))
        message_lines = _wrap(label, text, num_free_lines) if num_free_lines else []
        lines += message_lines
        if message_lines != _wrap(label, text, None):
            truncated.append(f"{label}: {text}")
    truncated_note = f"{units.counted(len(truncated), 'message')} in full, " if truncated else ""
    if not has_details:
        lines.append(f"Nothing was run. --details shows {truncated_note}tables and scripts.")
    return lines, truncated


def _describe_node_range(summary: PlanSummary) -> str:
    """Describe both ends of a range, as in "train: 9 days on 4 nodes (as planned here), 5 days on 8"."""
    if not summary.node_range:
        return ""
    job = summary.node_range["job"]
    lower, upper = summary.node_range["ends"]
    fewest = f"{units.counted(lower['nodes'], 'node')} (as planned here)"
    if lower["seconds"] is None or upper["seconds"] is None:
        return f"{job}: from {fewest} to {upper['nodes']}"
    longest = _round_time(lower["seconds"])
    return f"{job}: {longest} on {fewest}, {_round_time(upper['seconds'])} on {upper['nodes']}"


def _describe_groups(summary: PlanSummary) -> str:
    num_jobs = sum(len(group.jobs) for group in summary.groups)
    allocations = units.counted(len(summary.groups), "allocation")
    return f"{units.counted(summary.num_waits, 'wait')}; {num_jobs} jobs share {allocations}"


def _wrap(label: str, text: str, max_lines: int | None) -> list[str]:
    """Wrap a text behind its label, in at most ``max_lines`` lines. An empty text gives no line."""
    return textwrap.wrap(
        clean_text(text),  # redact first, since a secret that is split over lines would not be found
        _WIDTH,
        initial_indent=label.ljust(_LABEL_WIDTH),
        subsequent_indent=" " * _LABEL_WIDTH,
        break_on_hyphens=False,
        max_lines=max_lines,
        placeholder=" ...",
    )


def _describe_jobs(summary: PlanSummary, recipe: Recipe) -> str:
    text = f"{recipe.name}: {units.counted(summary.num_jobs, 'job')}"
    if recipe.sweep:
        text += f" in a sweep of {recipe.sweep.num_members}"
    if summary.num_complete == summary.num_jobs:
        return f"{text}, all complete; nothing is left to do"
    return (
        f"{text}, {summary.num_complete} complete; the plan is for the rest" if summary.num_complete else text
    )


def _describe_time(summary: PlanSummary, recipe: Recipe) -> list[str]:
    unestimated_names = _list_names(summary.not_estimated)
    if summary.seconds is None:
        lower_bound = (
            f", but more than {_round_time(summary.known_seconds)}" if summary.known_seconds > 60 else ""
        )
        return [
            f"unknown{lower_bound}; `status` shows it once it runs",
            f"no estimate for {unestimated_names}",
        ]
    total = f"about {_round_time(summary.seconds)}"
    if recipe.budget and not recipe.sweep:
        total += f" (budget: {_round_time(recipe.budget.seconds)})"
    if summary.is_queued:
        total += f", plus {units.counted(summary.num_waits, 'wait')} in the queue"
    elif summary.needs_compiling:
        total += ", plus some minutes to compile, once"
    lines = [total]
    if summary.basis:
        longest_time = f"{_round_time(summary.longest_seconds)}, {_BASIS_DESCRIPTIONS[summary.basis]}"
        name_width = _WIDTH - _LABEL_WIDTH - len(longest_time) - len(": ")
        lines.append(f"{_shorten(summary.longest_job, name_width)}: {longest_time}")
    return [*lines, f"not counted: {unestimated_names}"] if unestimated_names else lines


def _describe_disk(summary: PlanSummary, recipe: Recipe) -> str:
    # Round to two significant digits, and drop trailing zeros: "1.50 GB" becomes "1.5 GB".
    size = units.size(_round_to_two_digits(summary.disk_bytes))
    size = re.sub(r"(\.\d)0 ", r"\1 ", size).replace(".0 ", " ")
    text = f"about {size} at the peak"
    if summary.seconds is None:
        text = f"about {size}, and outputs of unknown size"
    elif any(job.release for job in recipe.jobs):
        text = f"about {size}, minus released outputs"
    return text if summary.free_bytes is None else f"{text}; {units.size(summary.free_bytes)} free"


def _describe_copies(recipe: Recipe) -> str:
    """Suggest ``--only-merged`` for the ``tokens`` recipe, unless it already releases some output."""
    has_export = any(job.kind.is_built_in_for("tokens_export") for job in recipe.jobs)
    if recipe.name != "tokens" or not has_export or any(job.release for job in recipe.jobs):
        return ""
    return "token ids are stored three times; --only-merged keeps one copy"


def _describe_files(summary: PlanSummary) -> str:
    """Describe the load on the file system. The text is empty for a run that is too small to matter."""
    load = summary.file_load
    if load.num_files < _MIN_SHOWN_FILES:
        return ""
    text = f"about {_round_count(load.num_files)}"
    if summary.is_queued and load.busiest_job:
        text += f"; up to {_round_count(load.calls_per_second)} metadata calls a second ({load.busiest_job})"
    return text


def _round_to_two_digits(value: float) -> float:
    """Round a number to two significant digits."""
    return float(f"{value:.2g}")


def _round_count(count: float) -> str:
    return f"{_round_to_two_digits(count):,.0f}"


def _describe_cost(summary: PlanSummary) -> str:
    if summary.seconds is None:
        return "unknown, since the time is unknown"
    amounts = {"GPU": summary.gpu_hours, "core": summary.core_hours}
    rounded = {kind: max(0.001, _round_to_two_digits(hours)) for kind, hours in amounts.items() if hours}
    used = " and ".join(f"{units.hours(hours)} {kind}-hours" for kind, hours in rounded.items())
    if summary.cost is None:
        return f"about {used}"
    price = units.price(_round_to_two_digits(summary.cost))
    return f"{units.about(price)} for {used}"


def _describe_bill(summary: PlanSummary) -> str:
    """Describe the billing-hours. The text is empty if they equal the tasks' core-hours on one account."""
    hours = summary.billing_hours
    if summary.seconds is None or not hours:
        return ""
    tasks_fill_allocation = math.isclose(summary.task_core_hours, summary.core_hours)
    if tasks_fill_allocation and len(hours) == 1 and math.isclose(sum(hours.values()), summary.core_hours):
        return ""
    amounts = []
    for account, value in hours.items():
        rounded = max(0.001, _round_to_two_digits(value)) if value else 0.0
        amounts.append(f"{units.hours(rounded)} billing-hours" + (f" to {account}" if account else ""))
    share = units.percent(summary.task_core_hours, summary.core_hours)
    return f"about {', '.join(amounts)}; tasks fill {share} of the cores"


def _list_names(names: Sequence[str]) -> str:
    """Join as many job names as fit into a line, and count the others."""
    shown = [_shorten(name, _MAX_NAMES_WIDTH) for name in names]
    while len(", ".join(shown)) > _MAX_NAMES_WIDTH:
        shown.pop()
    more = f" and {len(names) - len(shown)} more" if len(shown) < len(names) else ""
    return ", ".join(shown) + more


def _shorten(name: str, width: int) -> str:
    return name if len(name) <= width else f"{name[: width - 3]}..."


def _round_time(seconds: float) -> str:
    """Format a time in a single unit, rounded to two significant digits.

    >>> [_round_time(seconds) for seconds in (7.2, 95, 634, 9000, 4e6)]
    ['7 s', '1.6 min', '11 min', '2.5 h', '46 days']
    """
    for min_seconds, unit_seconds, unit in ((172_800, 86_400, "days"), (5400, 3600, "h"), (60, 60, "min")):
        if seconds >= min_seconds:
            return f"{_round_to_two_digits(seconds / unit_seconds):,.10g} {unit}"
    return f"{seconds:.0f} s"
