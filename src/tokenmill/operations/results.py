"""Select and print the results of a run: losses, scores and generated texts.

`tokenmill report` and ``--details`` print all these results. ``run_summary`` prints the main ones.

    report.json ──results_of──> figures ──print_results──> text that fits the terminal

A *figure* is a table, plot or list of texts that a job has recorded with ``telemetry.Report``. Every
warning is a result. Other figures are selected by their titles, so the modules that write them import some of
the titles from here. Their texts come from models, web pages and users, so control characters are removed
before printing.
"""

import shlex
import textwrap
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from tokenmill import storage
from tokenmill.executors.references.other_runs import merge_command_of_run
from tokenmill.operations.curves.labels import PRETRAINING_LOSS_UNIT
from tokenmill.operations.curves.stored import training_curves
from tokenmill.operations.language_loss import language_loss_figures
from tokenmill.operations.language_warnings import language_warnings
from tokenmill.operations.planning.budget import print_budget
from tokenmill.operations.report_sections.consent import consent_figures
from tokenmill.operations.report_sections.files import format_files
from tokenmill.operations.report_sections.protection import HITS_TITLE
from tokenmill.operations.report_sections.run_warnings import count_skipped
from tokenmill.operations.sweep import list_winners, print_sweep
from tokenmill.operations.tables import (
    print_funnel,
    print_heading,
    print_reading,
    print_sources,
    print_table,
    terminal_width,
)
from tokenmill.operations.training_outline import name_method
from tokenmill.run_folder.files.paths import is_job, is_run
from tokenmill.run_folder.reading import folders_of, read_run
from tokenmill.run_folder.reporting.telemetry import is_warning
from tokenmill.run_folder.reporting.units import counted, percent
from tokenmill.run_folder.secrets.streams import filtered_streams
from tokenmill.run_folder.task.document_watch import LOST_FILES_TITLE, OTHER_FILES_TITLE, SKIPPED_TITLE

VERDICT_TITLE = "Verdict of "
CHANGES_TITLE = "Before and after "
TASKS_TITLE = "Scores at the validations of "
ANSWERS_TITLE = "Held-out answers of "
"""Title prefixes of the figures that a fine-tuning job writes at its end. The job's name follows."""
SCORES_NOTE_TITLE = "Note on the scores"
CLEAN_SCORES_TITLE = "Scores on unseen items"
CLEAN_SCORES_NOTE_TITLE = "Note on the unseen items"
CONFUSIONS_TITLE = "Confusions of "
GENERATED_TITLE = "Generated text"
GENERATED_HEADING = "Generated text, the prompt in brackets"
ROW_OUTCOME_COLUMNS = ["outcome", "rows"]
"""The columns of the table that counts the kept and the dropped rows of a fine-tuning dataset."""
UNTRAINED_ROW = "the untrained model"
"""Label of the baseline row in a table that compares held-out loss before and after training."""
_EVALUATION_TABLES = ("Held-out text", "Centered accuracy", "Multiple choice", "Written answers")
"""Title prefixes of an evaluation's tables; a model's name may follow."""
_SCORE_TABLES = ("Held-out loss", *_EVALUATION_TABLES)
SCORECARD_TITLE = "Scores by benchmark"
"""Title of the scorecard, the table of all of a recipe's ``benchmarks``.

It replaces the tables of the single evaluation jobs, which do not name the model.
"""
SCORE_TITLES = (*_SCORE_TABLES, SCORECARD_TITLE, CHANGES_TITLE, TASKS_TITLE, VERDICT_TITLE)
"""Title prefixes of the tables that say how good a model is."""
_SCORECARD_JOB_PREFIXES = ("evaluate-", "results-", "lm-eval-", "leaderboard")
"""Name prefixes of the jobs whose tables the scorecard replaces."""
_ALWAYS_SHOWN_TABLES = (
    *_SCORE_TABLES,
    CLEAN_SCORES_TITLE,
    CLEAN_SCORES_NOTE_TITLE,
    "Quality buckets",
    "Evaluation sets",
    "Agreement with ",
    HITS_TITLE,
    "Options of ",
    "Held-out loss before",
    CHANGES_TITLE,
    TASKS_TITLE,
)
"""Title prefixes of the tables that count as results even if other jobs read their job's outputs."""
_FINAL_LOSS_TABLES = ("Held-out loss", "Held-out text")
_TWO_LOSSES_NOTE = (
    "This held-out (validation) loss is measured during training, on a small fixed sample. "
    "The final measurements below may cover more text, so their values can differ."
)
_SOURCES_TITLE = "Sources and how often they are read"
_UNUSED_NAMES_TITLE = "Not used in the rows"
_ROW_NOTES_TITLES = (_UNUSED_NAMES_TITLE, "Notes on the rows")
"""Titles of the bar charts in which a job that prepares fine-tuning data counts its notes on dataset rows."""
_MAX_SHOWN_CELL_CHARS = 36
"""Maximum number of characters that are shown of a table cell."""
_MAX_CELL_CHARS = 200
"""A table with several columns and a cell longer than this is left to the HTML report."""
_MAX_ROWS = 12
_NUM_TEXTS = 4
_MAX_TEXT_CHARS = 400
"""Maximum number of characters that are shown of a generated text."""


def results_of(report: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the figures that hold a run's results, each with the name of its ``job``.

    The order is losses, tables with the scores first, generated texts, and the verdicts of fine-tuning jobs.
    A table of warnings is always a result. Another table usually counts as one if no other job reads its
    job's outputs, or if its title starts with one of ``_ALWAYS_SHOWN_TABLES``.
    """
    losses = [{"job": job["name"], **figure} for job in report["jobs"] for figure in _find_loss(job)]
    texts = []
    verdicts = []
    tables: list[dict[str, Any]] = []
    for job in report["jobs"]:
        for figure in job["figures"]:
            title = figure["title"]
            result = {"job": job["name"], **figure}
            if title in (SKIPPED_TITLE, LOST_FILES_TITLE, OTHER_FILES_TITLE):
                continue  # `print_results` prints these near the end, with their counts
            if job.get("is_swept") and not is_warning(figure):
                continue  # the title does not name the sweep member, so only the job's section shows it
            if title.startswith(VERDICT_TITLE):
                verdicts.append(result)
            elif title == GENERATED_TITLE or title.startswith(ANSWERS_TITLE):
                texts.append(result)
            elif title == "Rows" and figure["kind"] == "bars":
                tables.append(_tabulate_row_outcomes(result, job))
            elif title in _ROW_NOTES_TITLES and figure["kind"] == "bars":
                tables.append(_row_notes(result, job))
            elif _is_result_table(figure, job) and not _is_duplicate(result, job, tables):
                tables.append(result)
    tables = _drop_replaced_by_scorecard(tables, report)
    # Put the scores first, in the order of `_SCORE_TABLES`. A match gives False, which sorts before True.
    tables.sort(key=lambda table: [not table["title"].startswith(prefix) for prefix in _SCORE_TABLES])
    return losses + tables + texts + verdicts


def _is_result_table(figure: Mapping[str, Any], job: Mapping[str, Any]) -> bool:
    """Return whether a figure holds warnings, or is a table of a last job or one that is always shown."""
    if figure["kind"] != "table":
        return False
    return bool(is_warning(figure) or job["is_last"] or figure["title"].startswith(_ALWAYS_SHOWN_TABLES))


def _is_duplicate(
    table: Mapping[str, Any], job: Mapping[str, Any], earlier_tables: Sequence[Mapping[str, Any]]
) -> bool:
    """Return whether a job's table equals an earlier table, apart from the name of the job.

    A job that merges a single shard repeats the tables of that shard.
    """
    return any({**earlier, "job": job["name"]} == table for earlier in earlier_tables)


def _drop_replaced_by_scorecard(
    tables: list[dict[str, Any]], report: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Remove the tables whose scores also appear in a scorecard."""
    scorecard_jobs = {table["job"] for table in tables if table["title"] == SCORECARD_TITLE}
    if not scorecard_jobs:
        return tables
    # The scorecard's job reads the evaluation jobs either directly, or through jobs that merge their results.
    direct_parents = _list_parents(report, scorecard_jobs)
    evaluation_jobs = direct_parents | _list_parents(report, direct_parents)

    def is_replaced(table: Mapping[str, Any]) -> bool:
        if (
            is_warning(table)
            or table["title"].startswith(SCORECARD_TITLE)
            or table["title"] == SCORES_NOTE_TITLE
        ):
            return False
        if table["title"].startswith(CONFUSIONS_TITLE):
            return False
        if table["job"] in evaluation_jobs and table["title"].startswith(_EVALUATION_TABLES):
            return True
        return bool(table["job"].startswith(_SCORECARD_JOB_PREFIXES))

    return [table for table in tables if not is_replaced(table)]


def _list_parents(report: Mapping[str, Any], names: Collection[str]) -> set[str]:
    """Return the names of the jobs and inputs that the jobs in ``names`` read."""
    return {parent for job in report["jobs"] if job["name"] in names for parent in job.get("parents", ())}


def _find_loss(job: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return a job's plot of loss over steps as a list of one figure, or an empty list.

    The curve of a complete pretraining job is preferred to a plot that the job has stored itself.
    """
    curves = training_curves(job) if job.get("state") == "complete" else []
    pretraining_curves = [curve for curve in curves if curve["y_label"] == PRETRAINING_LOSS_UNIT]
    figures = [*pretraining_curves, *job["figures"]]
    loss_plots = [
        figure for figure in figures if figure["title"] == "Loss" and figure.get("x_label") == "step"
    ]
    return loss_plots[:1]


def _tabulate_row_outcomes(figure: Mapping[str, Any], job: Mapping[str, Any]) -> dict[str, Any]:
    """Turn a bar chart that counts dataset rows by their outcome into a table."""
    return {**figure, "kind": "table", "title": f"Rows of {job['name']}", "columns": ROW_OUTCOME_COLUMNS}


def _row_notes(figure: Mapping[str, Any], job: Mapping[str, Any]) -> dict[str, Any]:
    """Turn a bar chart of notes on dataset rows into a one-column table of sentences.

    That way the labels are not shortened. The chart of unused names, such as unused columns, becomes a single
    line.
    """
    if figure["title"] == _UNUSED_NAMES_TITLE:
        rows = [[", ".join(f"{label} ({counted(count, 'row')})" for label, count in figure["rows"])]]
    else:
        outcomes = [chart for chart in job["figures"] if chart["title"] == "Rows" and chart["kind"] == "bars"]
        num_read = sum(count for chart in outcomes for _, count in chart["rows"])
        rows = [
            [f"{label} ({counted(count, 'row')}, {percent(count, num_read)})"]
            for label, count in figure["rows"]
        ]
    title = f"{figure['title']} of {figure['job']}"
    return {**figure, "kind": "table", "title": title, "columns": ["note"], "rows": rows}


@filtered_streams()
def print_results(report: Mapping[str, Any], *, with_content: bool = True) -> None:
    """Print the document funnel, results, unread input records and warnings of a report.

    The funnel shows how many documents each block has kept and dropped. ``with_content=False`` leaves out the
    funnel by kind of content.
    """
    print_funnel(report["funnel"], with_content=with_content)
    print_sources(report.get("sources", ()))
    for job in report["jobs"]:
        for table in (*language_loss_figures(job), *consent_figures(job, only_notable=True)):
            _print_table(table)
    _print_table(build_token_table(report))
    results = results_of(report)
    has_final_loss = any(result["title"].startswith(_FINAL_LOSS_TABLES) for result in results)
    print_losses(choose_losses(results, report), has_final=has_final_loss)
    _print_table(build_repetition_table(report))
    for figure in results:
        print_figure(figure)
    if "sweep" in report:
        print_sweep(report["sweep"])
    print_reading(report["reading"])
    if "budget" in report:
        print_budget(report["budget"])
    for job in report["jobs"]:
        print_skipped(job)
    # These warnings come last, so that they are next to the error of a job that got no documents.
    for warning in language_warnings(report):
        print(f"\nwarning: {warning}")


def print_figure(figure: Mapping[str, Any]) -> None:
    """Print a table or a list of texts. A plot is not printed."""
    # Tables of scores are printed in full, so that no model is cut off.
    if figure["title"].startswith(SCORECARD_TITLE) or figure["title"] == CLEAN_SCORES_TITLE:
        print_heading(figure["title"])
        print_table(figure["columns"], figure["rows"])
    elif figure["kind"] == "table" and figure["title"].startswith(HITS_TITLE):
        _print_hits(figure)
    elif figure["kind"] == "table":
        _print_table(figure)
    elif figure["kind"] == "texts":
        _print_texts(figure)


def build_token_table(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return a table of the tokens that each job has written. It has no rows if the run trains a model."""
    is_training = any(job.get("training") or _find_loss(job) for job in report["jobs"])
    rows = [
        [job["name"], split, int(count)]
        for job in report["jobs"]
        for figure in job["figures"]
        if figure["title"] == "Tokens" and figure["kind"] == "bars"
        for split, count in figure["rows"]
        if isinstance(count, int | float) and count % 1 == 0  # a custom job may draw other values
    ]
    columns = ["job", "split", "tokens"]
    return {"kind": "table", "title": "Tokens", "columns": columns, "rows": [] if is_training else rows}


def choose_losses(results: Sequence[Mapping[str, Any]], report: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the loss plots of the training jobs that have no table with an untrained baseline.

    Such a table is more reliable than the first and last point of the plot, since a bigram initialization has
    already fitted the first batches.
    """
    baseline_jobs = [
        figure["job"]
        for figure in results
        if figure["kind"] == "table" and any(row[0] == UNTRAINED_ROW for row in figure["rows"])
    ]
    jobs_with_baseline = _list_parents(report, baseline_jobs)
    return [
        figure for figure in results if figure["kind"] == "series" and figure["job"] not in jobs_with_baseline
    ]


def build_repetition_table(report: Mapping[str, Any]) -> dict[str, Any]:
    """Return a table of the sources that pretraining has read more than once, with their highest epochs."""
    # In a table of sources, the first column names the source and the last column has its epochs.
    source_epochs = [
        (float(row[-1].replace(",", "")), row[0], job["name"])
        for job in report["jobs"]
        if not job.get("is_swept")
        for figure in job["figures"]
        if figure["title"] == _SOURCES_TITLE and "tokens in it" in figure["columns"]
        for row in figure["rows"]
        if row[-1] != "unknown"
    ]
    # Go from the highest count down, so that each source keeps its highest count.
    row_by_source: dict[str, list[Any]] = {}
    for epochs, source, job_name in sorted(source_epochs, key=lambda entry: -entry[0]):
        if epochs > 1:
            row_by_source.setdefault(source, [source, f"{epochs:,.2f}", job_name])
    columns = ["source", "epochs", "by the end of"]
    rows = list(row_by_source.values())
    return {"title": "Sources that pretraining has repeated", "columns": columns, "rows": rows}


def print_skipped(job: Mapping[str, Any], *, with_types: bool = True) -> None:
    """Print the numbers of files and documents that a job has skipped, and name the first ones.

    ``with_types`` adds a table of the job's input files by outcome and type.
    """
    for line in format_files(job, with_types=with_types):
        print(line)
    rows = [row for figure in job["figures"] if figure["title"] == SKIPPED_TITLE for row in figure["rows"]]
    if not rows:
        return
    count = count_skipped(job)
    print(f"\nwarning: {job['name']} skipped {counted(count, 'document')}")
    for row in rows[:_MAX_ROWS]:
        print(f"  {row[0]}")  # not wrapped, so that ids and URLs can be copied
    if count > _MAX_ROWS:
        print(f"  and {count - _MAX_ROWS:,} more; the job's logs list all of them")


def print_next(
    report: Mapping[str, Any],
    run_dir: str,
    *,
    is_brief: bool = False,
    is_chat: bool = False,
    has_output_file: bool = False,
) -> None:
    """Print where the outputs of a complete run are, and the commands to try the model that it trained.

    Args:
        report: the values of ``report.json``.
        run_dir: the run's folder.
        is_brief: name only the main result and one command, instead of all outputs and commands.
        is_chat: treat the model as a chat model, even if the run has no ``examples`` output.
        has_output_file: the main result is the file of ``--output``, which is named once it is written.
    """
    # An object store has no links, so its results are only in the folders of the jobs.
    has_links = storage.exists(storage.join(run_dir, "latest"))
    results_url = storage.join(run_dir, "latest" if has_links else "jobs")
    if report["totals"]["state"] != "complete" or not (has_links or is_run(run_dir)):
        return

    # Say where the outputs are. A released port is left out, because its files may have been deleted.
    ports = [
        f"{job['name']}/{port}"
        for job in report["jobs"]
        for port in dict.fromkeys(output["name"].partition("/")[0] for output in job["outputs"])
        if port not in job.get("released", ())
    ]
    tuning_methods = _list_tuning_methods(run_dir)
    if tuning_methods and not is_brief:
        print(f"method: {', '.join(tuning_methods)}")
    # A datatrove script writes its results to its own folders, and the run has only their statistics.
    is_datatrove = any(job.get("entry", "").startswith("tokenmill.datatrove.") for job in report["jobs"])
    if not is_brief:
        print(f"results: {results_url}/")
        print(wrap(" ".join(ports)))
    elif not (has_output_file or is_datatrove or "sweep" in report):
        main_result = _choose_main_result(report, ports) if has_links else ""
        print(f"results: {results_url}/{main_result}")

    model = run_dir
    if "sweep" in report:  # the run's own name means its last member, not the best
        winners = list_winners(report["sweep"])
        for label, job in winners:
            job_url = storage.join(results_url, job) if has_links else folders_of(run_dir)[job].url
            print(f"{label}: {job_url}/")
        model = _name_winning_model(run_dir, [job for _, job in winners], ports)
        if not model:
            return
    commands = _suggest_commands(
        report, run_dir, model, ports, is_chat=is_chat, is_tuned=bool(tuning_methods)
    )
    if is_brief:
        commands = commands[:1]
    for command in commands:
        print(command)


def _name_winning_model(run_dir: str, winners: Sequence[str], ports: Sequence[str]) -> str:
    """Return the name of the model that the last winner of a sweep has trained, or "" if none has one."""
    for job in reversed(winners):
        for port in ("checkpoint", "adapter"):
            if f"{job}/{port}" in ports:
                return f"{run_dir}:{job}.{port}"
    return ""


def _suggest_commands(
    report: Mapping[str, Any],
    run_dir: str,
    model_name: str,
    ports: Sequence[str],
    *,
    is_chat: bool,
    is_tuned: bool,
) -> list[str]:
    """Return what to do next with an adapter, a model or documents, the most usual command first.

    ``model_name`` is the run's folder, or for a sweep the name of the winner's model.
    """
    # A model that was imported for other jobs, as for batch inference, is not a result of the run.
    imports = tuple(
        f"{job['name']}/"
        for job in report["jobs"]
        if job["name"].startswith("import-") and not job["is_last"]
    )
    port_names = {port.partition("/")[2] for port in ports if not port.startswith(imports)}
    custom_modules = _allowed_modules(run_dir)
    model = shlex.quote(model_name)
    allow_flags = "".join(f" --allow-module {module}" for module in custom_modules)
    if merge_command := merge_command_of_run(run_dir, [port.replace("/", ".") for port in ports]):
        commands = [
            f"talk to the model: tokenmill chat {model}{allow_flags}",
            f"export the adapter: tokenmill export {model} my-adapter --format adapter",
        ]
        if "sweep" not in report:  # the command merges the last member
            commands.append(f"each command merges the adapter again; to merge it once: {merge_command}")
        return commands
    if "checkpoint" in port_names and (is_chat or "examples" in port_names):
        # With greedy decoding, a small model repeats itself.
        temperature_flag = " --temperature 0.7" if "budget" in report else ""
        commands = [f"talk to the model: tokenmill chat {model}{temperature_flag}{allow_flags}"]
        if is_tuned:
            commands.append(
                f"score it on your test rows: tokenmill evaluate {model} --tasks FILE{allow_flags}"
            )
        if not custom_modules:  # no export format supports custom layers
            commands.append(f"export it: tokenmill export {model} my-model")
        return commands
    if "checkpoint" in port_names:
        return [f'generate text: tokenmill generate {model} "The first words" --temperature 0.8{allow_flags}']
    if "documents" in port_names:
        return [f"read the kept and the dropped documents: tokenmill inspect {model}"]
    return []


def _choose_main_result(report: Mapping[str, Any], ports: Sequence[str]) -> str:
    """Return the folder of a run's main result, such as ``train/checkpoint/``, or "" if it has no single one.

    ``ports`` has ``JOB/PORT`` for each output. A trained model comes first, then tokens, and then documents.
    """
    trainings = {job["name"] for job in report["jobs"] if job.get("training")}
    last_jobs = {job["name"] for job in report["jobs"] if job["is_last"]}
    pairs = [port.split("/") for port in reversed(ports)]
    for job, port in pairs:
        if port == "checkpoint" and job in trainings:
            return f"{job}/{port}/"
    for main_port in ("train", "documents"):
        if jobs := [job for job, port in pairs if port == main_port and job in last_jobs]:
            return f"{jobs[0]}/{main_port}/" if len(jobs) == 1 else ""
    return f"{last_jobs.pop()}/" if len(last_jobs) == 1 else ""


def _list_tuning_methods(run_dir: str) -> list[str]:
    """Return the distinct methods of a run's fine-tuning jobs, such as ``SFT with LoRA``."""
    if not is_run(run_dir):
        return []
    jobs = [folder.job for folder in folders_of(run_dir).values() if is_job(folder.url)]
    return list(dict.fromkeys(name_method(job.kind, job.config) for job in jobs if job.kind.is_tuning))


def _allowed_modules(run_dir: str) -> list[str]:
    """Return the modules that a run allows for custom layers.

    The list is empty if the folder is not a run folder and holds only results.
    """
    if not is_run(run_dir):
        return []
    jobs = read_run(run_dir)["recipe"]["jobs"]
    return sorted({module for job in jobs for module in job.get("allow_modules", ())})


def print_losses(figures: Sequence[Mapping[str, Any]], *, has_final: bool) -> None:
    """Print the first and last value of each loss curve.

    ``has_final`` says that a final held-out measurement is printed later, which may differ from the curve.
    """
    if not figures:
        return
    print_heading("Loss in nats per token, first -> last")
    width = max(len(figure["job"]) for figure in figures)
    for figure in figures:
        summaries = [
            _format_loss_change(label, points) for label, points in figure["lines"].items() if points
        ]
        print(f"  {figure['job']:<{width}}  {', '.join(summaries)}")
    if has_final and any(figure["lines"].get("held out") for figure in figures):
        print(wrap(_TWO_LOSSES_NOTE))


def _format_loss_change(label: str, points: Sequence[Sequence[float]]) -> str:
    """Format the first and last loss of a curve, whose points are pairs of step and loss."""
    first = f"{label} {points[0][1]:.2f}"
    return f"{first} -> {points[-1][1]:.2f}" if len(points) > 1 else first


def is_printable(table: Mapping[str, Any]) -> bool:
    """Return whether a table with several columns has rows, and no cell that is too long for a terminal."""
    lengths = [len(str(value)) for row in table["rows"] for value in row]
    return bool(lengths) and max(lengths) <= _MAX_CELL_CHARS


def list_notes(figure: Mapping[str, Any]) -> list[str]:
    """Return the first rows of a table with one column as lines. The first line begins with the title."""
    lines = [str(row[0]) for row in figure["rows"][:_MAX_ROWS]]
    if len(figure["rows"]) > _MAX_ROWS:
        lines.append(f"and {len(figure['rows']) - _MAX_ROWS:,} more in the report")
    return [f"{figure['title']}: {lines[0]}", *lines[1:]] if lines else []


def _print_table(figure: Mapping[str, Any]) -> None:
    """Print the first rows of a table, and as many of its columns as fit, if it ``is_printable``."""
    columns = figure["columns"]
    rows = figure["rows"]
    if len(columns) == 1:
        print_heading(figure["title"])
        for row in rows[:_MAX_ROWS]:
            print(wrap(str(row[0])))
        _print_num_left_out(rows)
        return
    if not is_printable(figure):
        return
    cells = [[_format_cell(value) for value in row] for row in [columns, *rows]]
    widths = [max(len(row[index]) for row in cells) for index in range(len(columns))]
    # Count the leading columns that fit the terminal, with two spaces before each.
    num_shown_columns = sum(
        sum(widths[: index + 1]) + 2 * (index + 1) <= terminal_width() for index in range(len(columns))
    )
    print_heading(figure["title"])
    # Text is aligned left and numbers right. The list is cut to the shown columns, which also cuts the zip.
    column_is_text = [
        any(row[index][:1].isalpha() for row in cells[1:]) for index in range(num_shown_columns)
    ]
    for row in cells[: _MAX_ROWS + 1]:
        aligned = [
            cell.ljust(width) if is_text else cell.rjust(width)
            for cell, width, is_text in zip(row, widths, column_is_text, strict=False)
        ]
        print("  ".join(["", *aligned]).rstrip())
    _print_num_left_out(rows)


def _print_hits(figure: Mapping[str, Any]) -> None:
    """Print a table of blocklist hits, with each entry in full at the end of its line.

    Entries are not shortened, since the reason why an entry matched nothing may be at its end.
    """
    rows = figure["rows"]
    print_heading(figure["title"])
    print(f"  documents  {'list':<10}  entry")
    for entry, kind, count in rows[:_MAX_ROWS]:
        print(f"  {count:>9,}  {kind:<10}  {entry}")
    _print_num_left_out(rows)


def _print_num_left_out(rows: Sequence[Any]) -> None:
    """Print how many rows of a table come after the ``_MAX_ROWS`` that are shown, if any."""
    if len(rows) > _MAX_ROWS:
        print(f"  and {len(rows) - _MAX_ROWS:,} more rows in the report")


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, int) and not isinstance(value, bool):
        return f"{value:,}"
    text = " ".join(str(value).split())
    return text if len(text) <= _MAX_SHOWN_CELL_CHARS else f"{text[: _MAX_SHOWN_CELL_CHARS - 1]}…"


def _print_texts(figure: Mapping[str, Any]) -> None:
    if figure["title"].startswith(ANSWERS_TITLE):
        _print_answers(figure)
        return
    print_heading(GENERATED_HEADING)
    shown = figure["items"][:_NUM_TEXTS]
    for item in shown:
        print(format_generated(item, _MAX_TEXT_CHARS))
    if len(figure["items"]) > _NUM_TEXTS or any(len(item["text"]) > _MAX_TEXT_CHARS for item in shown):
        print("  report.html has all texts at full length")


def format_generated(item: Mapping[str, str], max_chars: int) -> str:
    """Return the start of a generated text after its prompt in brackets, wrapped and indented."""
    text = f"[{item['title']}]{item['text'] or ' (nothing: the model ended the text at once)'}"
    return wrap(text if len(text) <= max_chars else f"{text[:max_chars]} …")


def _print_answers(figure: Mapping[str, Any]) -> None:
    """Print each question, and below it a line for each of its answers."""
    print_heading(figure["title"])
    for item in figure["items"]:
        print(wrap(item["title"]))
        for line in item["text"].splitlines():
            print(
                wrap(line if len(line) <= _MAX_TEXT_CHARS else f"{line[:_MAX_TEXT_CHARS]} …", indent="    ")
            )


def wrap(text: str, indent: str = "  ") -> str:
    """Return a text wrapped to the terminal's width and indented."""
    words = " ".join(text.split())
    return textwrap.fill(
        words,
        terminal_width(),
        initial_indent=indent,
        subsequent_indent=f"{indent}  ",
        break_on_hyphens=False,
    )
