"""The catalog of all runs below the folders that the UI serves.

The views get their runs from here. A request names a run of this catalog and never a path, so it cannot reach
other files.
"""

import time
from collections.abc import Iterable, Sequence

from tokenmill import storage
from tokenmill.cli.dashboard.caching import Polled, RecentResults, poll_seconds
from tokenmill.cli.dashboard.experiments.score_index import RunScores, ScoreIndex
from tokenmill.cli.dashboard.experiments.trained_models import TrainedModel
from tokenmill.cli.dashboard.open_run import OpenRun
from tokenmill.cli.dashboard.query import Query
from tokenmill.cli.dashboard.run_facts import RunFacts, read_facts
from tokenmill.config.values import check_range
from tokenmill.errors import InputError
from tokenmill.operations.runs.disk import MAX_MEASURED_FILES, DiskUse, measure_folders
from tokenmill.operations.runs.listing import RunSummary, RunWatch, find_runs, poll_all
from tokenmill.run_folder.files.paths import is_run

MAX_COMPARED_RUNS = 32
_NUM_PROGRESS_STEPS = 200
"""The facts of an unfinished run are read again each time it advances by 1/200 of its work."""
_SIZE_SECONDS = 60.0
"""Seconds after which a run's size is measured again. ``gc`` can change that of a complete run too."""


class RunCatalog:
    """The runs below some folders, by name. New runs appear while the server is running."""

    def __init__(self, folders: Sequence[str]) -> None:
        self.folders = list(dict.fromkeys(map(storage.absolute, folders)))
        self._urls = Polled(self._find, 2 * poll_seconds(*self.folders))
        self._summaries = Polled(self._summarize, poll_seconds(*self.folders))
        self._watches: dict[str, RunWatch] = {}
        self._facts: dict[str, tuple[object, RunFacts]] = {}
        """Each run's facts by URL, with the version of the run from which they were read."""
        self._sizes: dict[str, tuple[float, DiskUse]] = {}
        """Each run's size by URL, with the monotonic time at which the measurement expires."""
        self._open = RecentResults(MAX_COMPARED_RUNS)

    def summaries(self) -> dict[str, RunSummary]:
        """Return the state of every run, by its name."""
        return self._summaries.get()

    def facts(self, run: RunSummary) -> RunFacts:
        """Return a run's trained models and scores. They are read again after the run has made progress."""
        version: object
        if run.state == "complete":
            version = run
        else:
            version = (run.created, run.state, int(_NUM_PROGRESS_STEPS * run.progress))
        cached = self._facts.get(run.url)
        if cached is not None and cached[0] == version:
            return cached[1]
        facts = RunFacts() if run.problem else read_facts(run.url)
        self._facts[run.url] = (version, facts)
        return facts

    def trained_models(self, name: str) -> Sequence[TrainedModel]:
        """Return the models that a run trains. A run that has only just appeared may have none yet."""
        run = self.summaries().get(name)
        return self.facts(run).models if run else ()

    def index_scores(self) -> ScoreIndex:
        """Return the evaluation results of all runs, indexed by the weights that were scored."""
        oldest_first = sorted(self.summaries().items(), key=lambda item: item[1].created)
        return ScoreIndex(
            RunScores(run=name, stored=stored)
            for name, run in oldest_first
            for stored in self.facts(run).results
        )

    def sizes(self, urls: Iterable[str]) -> dict[str, DiskUse]:
        """Return the size on disk of the local runs that have been measured so far, by URL.

        One call measures a bounded number of files, starting with the runs whose measurement is oldest. Later
        calls measure the remaining runs.
        """
        now = time.monotonic()
        expiry_times = {url: self._sizes[url][0] if url in self._sizes else 0.0 for url in urls}
        num_files = 0
        for url in sorted(expiry_times, key=expiry_times.__getitem__):
            if expiry_times[url] > now or num_files >= MAX_MEASURED_FILES:
                break
            disk_use = measure_folders([url], MAX_MEASURED_FILES)
            self._sizes[url] = (now + _SIZE_SECONDS, disk_use)
            num_files += disk_use.num_files
        return {
            url: self._sizes[url][1] for url in expiry_times if url in self._sizes and storage.is_local(url)
        }

    def runs(self, query: Query) -> list[OpenRun]:
        """Return the runs that a query names, without those that have been moved or deleted.

        Raises:
            InputError: none of the runs exists.
            ConfigError: the query names too many runs.
        """
        names = query.values("run") or [""]
        check_range({"the number of compared runs": len(names)}, at_most=MAX_COMPARED_RUNS)
        urls = self._urls.get()
        # The list of runs is a few seconds old, so check that each of several runs is still there.
        existing = [name for name in names if name in urls and (len(names) == 1 or is_run(urls[name]))]
        return [self._open_run(name) for name in existing or names]

    def _open_run(self, name: str) -> OpenRun:
        if (url := self._urls.get().get(name)) is None:
            raise InputError(
                "there is no run with this name",
                where=", ".join(self.folders),
                got=name or "no name",
                fix="choose one from the list of all runs",
            )
        return self._open.get(name, url, lambda: OpenRun(name, url))

    def _find(self) -> dict[str, str]:
        return {self._name_of(url): url for url in find_runs(self.folders)}

    def _name_of(self, url: str) -> str:
        """Return a run's name, which is its path within the served folder.

        With several served folders, the name starts with that of the folder. If that is ambiguous, it is the
        full URL.
        """
        folder = next((served for served in self.folders if f"{url}/".startswith(f"{served}/")), "")
        folder_names = [served.rpartition("/")[2] for served in self.folders]
        if len(folder_names) == 1 and url != folder:
            return url.removeprefix(f"{folder}/")
        parent, _, folder_name = folder.rpartition("/")
        is_unambiguous = folder_names.count(folder_name) == 1
        return url.removeprefix(f"{parent}/") if is_unambiguous else url

    def _summarize(self) -> dict[str, RunSummary]:
        urls = self._urls.get()
        self._watches = {name: self._watches.get(name) or RunWatch(url) for name, url in urls.items()}
        return dict(zip(self._watches, poll_all(list(self._watches.values())), strict=True))
