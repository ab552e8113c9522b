"""Progress of the quickstart on stderr: stages, and first results of the run."""

import contextlib
import sys
import textwrap
import time

from tokenmill import storage
from tokenmill.errors import TokenmillError
from tokenmill.html.units import duration
from tokenmill.operations.funnel import funnel_of
from tokenmill.operations.job_labels import shards_done
from tokenmill.operations.watch import Watcher
from tokenmill.run_folder.reading import folders_of

SECONDS = 5.0
"""Seconds between two lines of a stage."""
FILTERS, LAST_FILTER = "filter", "dedup"
"""Jobs of the recipe: whose documents are shown first, and after which the funnel is whole."""


def log(text: str) -> None:
    """Print a line with the time, as ``tokenmill run`` does."""
    print(time.strftime("%H:%M:%S"), text, file=sys.stderr, flush=True)


class Stage:
    """Prints the progress of a stage: at once, and then every few seconds."""

    def __init__(self) -> None:
        self._due = 0.0

    def update(self, text: str) -> None:
        """Print a line if one is due."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + SECONDS
            log(text)


class RunProgress:
    """Relays the lines of ``tokenmill run``, with first results between them."""

    def __init__(self, run_dir: str) -> None:
        self._run_dir = run_dir
        self._watcher: Watcher | None = None
        self._shown: set[str] = set()

    def line(self, text: str) -> None:
        """Print a line of the run, and a first result that it made possible."""
        print(text, file=sys.stderr, flush=True)
        self._show_first()

    def silence(self) -> None:
        """Print the state of the running jobs."""
        try:
            self._watcher = self._watcher or Watcher(self._run_dir)
            views = [view for view in self._watcher.poll() if view.status.state == "running"]
        except TokenmillError:  # the folder is not a run yet
            views = []
        for view in views:
            left = "" if view.left_seconds is None else f", {duration(view.left_seconds)} left"
            message = view.status.message or (
                f"{shards_done(view.status)} shards" if view.status.done else "starting"
            )
            log(f"{view.status.name}: {message}{left}")
        if not views:
            log("starting tasks")
        self._show_first()

    def _show_first(self) -> None:
        for name, find in ((FILTERS, self._document), (LAST_FILTER, self._funnel)):
            lines: list[str] = []
            if name not in self._shown:
                with contextlib.suppress(TokenmillError):  # the folder is not a run yet
                    lines = find()
            if lines:
                self._shown.add(name)
                print("\n".join(lines) + "\n", file=sys.stderr, flush=True)

    def _document(self) -> list[str]:
        """The first document that passed all filters; nothing if there is none yet."""
        folder = folders_of(self._run_dir, FILTERS)[FILTERS]
        for shard in sorted(folder.done()):
            for figure in folder.committed(shard)["figures"]:
                if figure["title"] == "Kept documents" and figure["items"]:
                    kept = figure["items"][0]
                    text = textwrap.shorten(kept["text"], 300, placeholder=" ...")
                    lines = textwrap.wrap(text, 90, initial_indent="  ", subsequent_indent="  ")
                    return [f"First document that passed the filters: {kept['title']}", *lines]
        return []

    def _funnel(self) -> list[str]:
        """Documents that each job kept; nothing before the last of them is complete."""
        folders = folders_of(self._run_dir)
        if not storage.exists(folders[LAST_FILTER].at("manifest.json")):
            return []
        jobs = []
        for name in list(folders)[: list(folders).index(LAST_FILTER) + 1]:
            counters = (folders[name].manifest() or {}).get("counters", {})
            jobs.append(
                {"name": name, "counters": counters, "config": folders[name].job.config, "kept_bytes": 0}
            )
        rows = funnel_of(jobs)
        return ["Documents"] + [
            f"  {row['name']:<10} {row['documents_in']:>7,} -> {row['documents']:>7,}" for row in rows
        ]
