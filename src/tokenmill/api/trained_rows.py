"""Detect that a model is evaluated on the rows that it was trained on.

``evaluation_run`` prints the resulting warnings below the table of scores.
"""

import os
from collections.abc import Iterator, Sequence

from tokenmill import storage
from tokenmill.run_folder.listing.split_names import find_untrained
from tokenmill.run_folder.reading import folders_of


def describe_trained_tasks(run: str, tasks: Sequence[str], sheet: str) -> list[str]:
    """Return a warning for each task that is a local file from which ``run`` made its training examples.

    For a workbook, the sheet must match too.
    """
    paths = {task: _resolve_local_path(task) for task in tasks if os.path.isfile(task)}
    trained = list(_list_trained_files(run)) if paths else []
    warnings = []
    for task, path in paths.items():
        sheets = {trained_sheet for file, trained_sheet in trained if file == path}
        # An empty sheet name means the only sheet with values, so it matches any name.
        if sheets and (not sheet or not sheets.isdisjoint({sheet, ""})):
            rows = f"the sheet {sheet} of {task}" if sheet and task.lower().endswith(".xlsx") else task
            warnings.append(
                f"it was trained on {rows}, so its score says little about new questions. "
                "Score held-out rows instead: --tasks FILE, or --sheet NAME. --clean-scores counts seen items"
            )
    return warnings


def _list_trained_files(run: str) -> Iterator[tuple[str, str]]:
    """Yield the real path and the sheet name of each local file from which a run made training examples."""
    for folder in folders_of(storage.absolute(run)).values():
        if folder.manifest() is None or "rows" not in folder.sources:
            continue
        if not folder.job.kind.is_built_in_for("examples"):
            continue
        sheet = folder.job.config.get("reader", {}).get("sheet", "")
        names = folder.planned_files("rows")
        untrained = set() if folder.job.config.get("all_splits") else find_untrained(names.values())
        for url in filter(storage.is_local, names):
            if names[url] not in untrained:
                yield _resolve_local_path(url), sheet


def _resolve_local_path(path: str) -> str:
    return os.path.realpath(storage.local_path(storage.absolute(path)))
