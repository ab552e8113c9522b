"""Print tables and summaries of jobs, plans and document counts.

Most commands print through this module. On a terminal, tables are drawn in colour by ``operations.terminal``.
Otherwise they are plain aligned text.
"""

import shutil
import sys
import textwrap
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tokenmill.executors.control.preview import JobPreview
from tokenmill.operations.alerts.log import event_line
from tokenmill.operations.cost import total
from tokenmill.operations.funnel import list_content
from tokenmill.operations.job_labels import shards_done, time_left_label
from tokenmill.operations.sources import count_dropped, group_by_last_job, has_lost_most, share_kept
from tokenmill.operations.training_labels import goodput_label, goodput_rows, progress_label
from tokenmill.operations.watch import JobView
from tokenmill.run_folder.files.events import Event
from tokenmill.run_folder.reporting.units import counted, duration, hours, moment, price
from tokenmill.run_folder.secrets.streams import clean_text, filtered_streams

Table = tuple[list[str], list[list[str]]]
"""The headings of the columns, and the cells of each row."""

_MAX_LISTED_JOBS = 8
"""A brief table of more jobs than this lists only those that need attention, and counts the others."""
_MAX_NAMED_JOBS = 12
_MAX_PARENTS = 8
_MAX_REASONS = 4
"""Number of drop reasons that are printed for each job. The HTML report shows more."""
_MAX_SOURCES = 12
_MAX_WIDTH = 100
RECORD_GROUP_LABELS = {"broken": "unreadable", "skipped": "passed over", "noted": "odd, but read"}
"""The label of each group of problematic input records, by its key in the rows of ``reading_of``."""


def print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    """Print a table: coloured on a terminal, otherwise plain aligned text."""
    if sys.stdout.isatty():
        from tokenmill.operations import terminal  # importing rich takes a tenth of a second

        terminal.print_table(columns, rows)
        return
    print(format_table(columns, rows))


def format_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table as plain aligned text."""
    # Clean the cells before measuring them, since cleaning can change their length.
    lines = [[clean_text(cell) for cell in row] for row in [columns, *rows]]
    widths = [max(len(line[index]) for line in lines) for index in range(len(columns))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def measure_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> int:
    """Return the number of characters in the longest line of a printed table."""
    return max(map(len, format_table(columns, rows).split("\n")))


@filtered_streams()
def print_views(views: Sequence[JobView], *, has_reasons: bool = True, is_brief: bool = False) -> None:
    """Print a table of the jobs' states and usage, followed by their messages.

    The messages of failed jobs are printed only with ``has_reasons``. With ``is_brief``, the table has
    only the jobs of ``choose_listed``.
    """
    listed = choose_listed(views) if is_brief else views
    if listed:
        _print_job_table(listed)
    listed_names = {view.status.name for view in listed}
    if states := Counter(view.status.state for view in views if view.status.name not in listed_names):
        counts = ", ".join(f"{count:,} {state}" for state, count in states.items())
        print(f"{'other jobs' if listed else 'jobs'}: {counts}")
    for view in views:
        if view.status.name in listed_names or view.status.state == "complete":
            _print_job_notes(view, has_reasons=has_reasons)


def choose_listed(views: Sequence[JobView]) -> Sequence[JobView]:
    """Return the jobs that a brief table lists: all of a small run, or else those that need attention.

    A job in trouble is always listed. Jobs at work, and then the next waiting job, fill the remaining rows.
    """
    if len(views) <= _MAX_LISTED_JOBS:
        return views
    states_by_name = {view.status.name: view.status.state for view in views}
    troubled = [name for name, state in states_by_name.items() if state in ("failed", "stopped")]
    troubled += [view.status.name for view in views if view.status.is_stalled]
    active = [name for name, state in states_by_name.items() if state not in ("complete", "waiting")]
    waiting = [name for name, state in states_by_name.items() if state == "waiting"]
    names = list(dict.fromkeys([*troubled, *active, *waiting[:1]]))[: max(_MAX_LISTED_JOBS, len(troubled))]
    return [view for view in views if view.status.name in names]


def _print_job_table(views: Sequence[JobView]) -> None:
    has_cost = any(view.usage.cost for view in views)
    rows = []
    for view in views:
        status = view.status
        usage = view.usage
        row = [status.name, status.state, shards_done(status), str(status.failed)]
        row += [duration(usage.task_seconds), hours(usage.core_hours)]
        if has_cost:
            row.append(price(usage.cost))
        rows.append(row)
    columns = ["job", "state", "shards", "failed", "task time", "core-hours"]
    if has_cost:
        columns.append("cost")
    print_table(columns, rows)


def _print_job_notes(view: JobView, *, has_reasons: bool) -> None:
    """Print a job's message and remaining time, and the steps that a stopped training job has lost."""
    status = view.status
    message = status.message if has_reasons or status.state != "failed" else ""
    notes = [message, time_left_label(view) if status.state == "running" else ""]
    if any(notes):
        print(f"{status.name}: {', '.join(filter(None, notes))}")
    training = view.training
    if status.state == "stopped" and training and training.step > training.checkpoint_step:
        saved_step = training.checkpoint_step
        start = f"from its checkpoint of step {saved_step:,}" if saved_step else "from the beginning"
        lost_steps = counted(training.step - saved_step, "step")
        print(f"{status.name}: it lost {lost_steps} that it had not saved, and will continue {start}")


def print_completion(views: Sequence[JobView]) -> None:
    """Print a one-line summary of a run whose jobs are all complete, followed by their messages."""
    usage = total([view.usage for view in views])
    cost = f", {price(usage.cost)} in cost" if usage.cost else ""
    print(f"complete: {counted(len(views), 'job')}, {duration(usage.task_seconds)} of task time{cost}")
    for view in views:
        if view.status.message:
            print(f"{view.status.name}: {view.status.message}")


def print_trainings(views: Sequence[JobView], *, is_brief: bool = False) -> None:
    """Print the step and the last checkpoint of each training job, and unless ``is_brief`` its goodput."""
    for view in views:
        if view.training is None:
            continue
        training = asdict(view.training)
        progress = f"{view.status.name}: {progress_label(training)}"
        if is_brief and not training["num_unreadable"]:  # the line on goodput counts unreadable files
            print_wrapped(progress)
            continue
        print_heading(progress)
        print(f"  {goodput_label(training)}")
        rows = goodput_rows(training)
        width = max((len(label) for _, label, _, _ in rows), default=0)
        for _, label, spent, share in rows:
            print(f"  {label:<{width}}  {spent:>12}  {share:>7}")


@filtered_streams()
def print_events(events: Mapping[str, Any]) -> None:
    """Print the event counts and recent events of a run, as returned by ``collect_events``."""
    if not events["counts"] and not events["unreadable"]:
        return
    counts = ", ".join(f"{count:,} {kind.replace('_', ' ')}" for kind, count in events["counts"].items())
    print_heading(f"Events: {counts}")
    if (num_earlier := sum(events["counts"].values()) - len(events["recent"])) > 0:
        which = f"{num_earlier:,} earlier ones are not shown; " if events["recent"] else ""
        print(f"  {which}`tokenmill alerts` lists them")
    for event in events["recent"]:
        print(f"  {moment(event['time'])}  {event_line(Event(**event))}")
    for problem in events["unreadable"]:
        print(f"  {problem}")


def terminal_width() -> int:
    """Return the line width for printing: the terminal's width, capped at a readable maximum."""
    return min(shutil.get_terminal_size().columns, _MAX_WIDTH)


def print_wrapped(text: str, indent: str = "") -> None:
    """Print a paragraph wrapped to the terminal's width, without breaking words at hyphens."""
    width = terminal_width()
    print(textwrap.fill(text, width, initial_indent=indent, subsequent_indent="  ", break_on_hyphens=False))


def print_heading(text: str) -> None:
    """Print a heading after an empty line, in bold on a terminal."""
    print()
    if sys.stdout.isatty():
        from tokenmill.operations import terminal

        terminal.print_bold(text)
    else:
        print(text)


@filtered_streams()
def print_funnel(
    funnel: Sequence[Mapping[str, Any]], *, with_content: bool = True, is_brief: bool = False
) -> None:
    """Print how many documents each job kept and its main drop reasons, from ``funnel_of``'s rows.

    With ``is_brief``, each job has one line, with only its main reason.
    """
    if not funnel:
        return
    print_heading("Documents")
    width = max(len(row["name"]) for row in funnel)
    for row in funnel:
        num_in = round(row["documents_in"])
        num_out = round(row["documents"])
        has_copies = any(block["name"] in ("upsample", "buckets") for block in row.get("blocks", ()))
        if num_out > num_in:
            # Say why more documents came out than went in.
            note = "copies included" if has_copies else "long ones split"
        elif num_out == num_in and "prefiltered" in row:
            drops = ", ".join(f"{count:,} in {job}" for job, count in row["prefiltered"].items())
            note = f"already dropped {drops}"
        else:
            note = f"{num_out / num_in:>4.0%} kept" if num_in else "none kept"
        counts = f"  {row['name']:<{width}}  {num_in:>9,} -> {num_out:>9,}  {note}"
        if is_brief:
            print(counts + _describe_drops(row["dropped"], num_in - num_out))
            continue
        print(counts)
        main_reasons = row["dropped"][:_MAX_REASONS]
        for reason, count in main_reasons:
            print(f"  {'':<{width}}  {-count:>9,}  {reason}")
        num_other_drops = num_in - num_out - sum(count for _, count in main_reasons)
        if num_other_drops > 0:
            reason = _name_only_reason(row["dropped"][_MAX_REASONS:], num_other_drops)
            print(f"  {'':<{width}}  {-num_other_drops:>9,}  {reason or 'for other reasons; see the report'}")
    if with_content:
        _print_content(list_content(funnel), width)


def _print_content(rows: Sequence[Mapping[str, Any]], width: int) -> None:
    if len({row["kind"] for row in rows}) < 2:  # with a single kind, this table would repeat the funnel
        return
    print_heading("Documents by kind of content")
    for row in rows:
        num_in = row["documents_in"]
        kept = row["documents"]
        print(
            f"  {row['job']:<{width}}  {num_in:>9,} -> {kept:>9,}  {kept / num_in:>4.0%} kept  {row['kind']}"
        )


@filtered_streams()
def print_sources(rows: Sequence[Mapping[str, Any]]) -> None:
    """Print the documents, tokens and main drop reason of each source, from ``list_source_rows``."""
    groups = group_by_last_job(rows)
    for job, group in groups.items():
        print_heading("Documents by source" if len(groups) == 1 else f"Documents by source, after {job}")
        shown = group[:_MAX_SOURCES]
        width = max(len(row["source"]) for row in shown)
        for row in shown:
            print(f"  {row['source']:<{width}}  {_describe_source(row)}")
        if others := group[_MAX_SOURCES:]:
            num_losing = sum(map(has_lost_most, others))
            losing = f"; {num_losing:,} of them lost most of their documents" if num_losing else ""
            print(f"  and {counted(len(others), 'more source')} in the report{losing}")


def _describe_source(row: Mapping[str, Any]) -> str:
    text = f"{row['documents_in']:>9,} -> {row['documents']:>9,}  {share_kept(row):>4.0%} kept"
    if row["tokens"] is not None:
        text += f"  {row['tokens']:>11,} tokens"
    return text + _describe_drops(row["dropped"], count_dropped(row))


def _name_only_reason(dropped: Sequence[Sequence[Any]], num_dropped: int) -> str:
    """Return the reason that accounts for all of ``num_dropped`` documents, or "" if none does."""
    return next((reason for reason, count in dropped if count == num_dropped), "")


def _describe_drops(dropped: Sequence[Sequence[Any]], num_dropped: int) -> str:
    """Return the end of a table's line: the main reason for dropping, and the count of all other reasons."""
    if not dropped:
        return ""
    reason, count = dropped[0]
    num_others = num_dropped - count
    others = _name_only_reason(dropped[1:], num_others) or "other"
    return f"  {-count:,} {reason}" + (f", {-num_others:,} {others}" if num_others > 0 else "")


@filtered_streams()
def print_reading(reading: Sequence[Mapping[str, Any]]) -> None:
    """Print how many input records each job has read, and how many were broken, skipped or unusual.

    ``reading`` is the result of ``reading_of``.
    """
    if not reading:
        return
    print_heading("Read")
    width = max(len(row["name"]) for row in reading)
    for row in reading:
        print(f"  {row['name']:<{width}}  {row['documents']:>9,}  documents")
        for group, label in RECORD_GROUP_LABELS.items():
            for kind, count in row[group]:
                print(f"  {'':<{width}}  {count:>9,}  {label}: {kind}")


def _shards_label(preview: JobPreview) -> str:
    """Format a planned job's number of shards: exact, estimated, or ``later`` if it is unknown."""
    if preview.shards is not None:
        return str(preview.shards)
    return f"about {preview.size.num_shards}" if preview.size.seconds else "later"


def print_one_script(previews: Sequence[JobPreview], preferred: str) -> None:
    """Print one batch script: that of the job ``preferred``, or else the first.

    The jobs that have further scripts are listed by name.
    """
    with_scripts = [preview for preview in previews if preview.scripts]
    if not with_scripts:
        return
    matching = (
        preview
        for preview in with_scripts
        if preferred in (preview.group.jobs if preview.group else (preview.name,))
    )
    shown = next(matching, with_scripts[0])
    print(f"--- {_name_jobs(shown)}{_note_shards(shown)}\n{shown.scripts[0].rstrip()}\n")
    num_other_scripts = sum(len(preview.scripts) for preview in with_scripts) - 1
    if num_other_scripts:
        other_jobs = [
            preview.name for preview in with_scripts if preview is not shown or len(preview.scripts) > 1
        ]
        _name_other_scripts(num_other_scripts, other_jobs)
        print()


def print_first_scripts(previews: Sequence[JobPreview]) -> None:
    """Print the first batch script of each job. A job's further scripts are almost identical."""
    for preview in previews:
        if preview.scripts:
            print(f"\n{_format_script(preview, 0)}")
    with_several_scripts = [preview for preview in previews if len(preview.scripts) > 1]
    if with_several_scripts:
        print()
        num_other_scripts = sum(len(preview.scripts) - 1 for preview in with_several_scripts)
        _name_other_scripts(num_other_scripts, [preview.name for preview in with_several_scripts])


def _name_other_scripts(num_scripts: int, jobs: Sequence[str]) -> None:
    listed = ", ".join(jobs[:_MAX_NAMED_JOBS]) + (", ..." if len(jobs) > _MAX_NAMED_JOBS else "")
    print_wrapped(f"--details shows {counted(num_scripts, 'more script')}: {listed}")


def _format_script(preview: JobPreview, index: int) -> str:
    position = f", {index + 1} of {len(preview.scripts)}" if len(preview.scripts) > 1 else ""
    return f"--- {_name_jobs(preview)}{position}{_note_shards(preview)}\n{preview.scripts[index].rstrip()}"


def _name_jobs(preview: JobPreview) -> str:
    return ", ".join(preview.group.jobs) if preview.group else preview.name


def _note_shards(preview: JobPreview) -> str:
    """Return a remark for the heading of an array job's script, if the job's shards are not known yet."""
    if preview.shards is None and preview.arrays:
        return f": its shards are not known yet; shown for {counted(preview.tasks, 'task')}"
    return ""


def _parents_label(parents: Sequence[str]) -> str:
    """Format the names of a job's parents, abbreviating a long list so that the table stays narrow."""
    if len(parents) > _MAX_PARENTS:
        return f"{parents[0]} and {len(parents) - 1} more"
    return ", ".join(parents) or "-"


def print_plan(previews: Sequence[JobPreview], last: str, *, has_scripts: bool = True) -> None:
    """Print the batch scripts and the table of planned jobs, then the closing line ``last``."""
    has_arrays = any(preview.arrays for preview in previews)
    rows = [
        (
            preview.name,
            preview.state,
            _parents_label(preview.parents),
            _shards_label(preview),
            str(preview.tasks),
            "later" if preview.shards_per_task is None else f"{preview.shards_per_task:.3g}",
            *([", ".join(map(str, preview.arrays)) or "-"] if has_arrays else []),
            f"{preview.core_hours:.2f}",
            preview.identity[:10],
        )
        for preview in previews
    ]
    if has_scripts:
        for preview in previews:
            for index in range(len(preview.scripts)):
                print(f"{_format_script(preview, index)}\n")
    columns = ["job", "state", "after", "shards", "tasks", "shards/task"]
    if has_arrays:
        columns.append("arrays")
    print_table([*columns, "core-hours asked", "identity"], rows)
    for group in dict.fromkeys(preview.group for preview in previews if preview.group):
        print(
            f"the core-hours of {group.jobs[0]} are those of the allocation that {len(group.jobs)} jobs share"
        )
    print(f"\n{last}")
