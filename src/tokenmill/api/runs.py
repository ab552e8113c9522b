"""The public function ``tokenmill.open_run``, and the ``Run`` object that it returns.

A ``Run`` reads the state, metrics and outputs of a run from its folder. It also offers the commands that work
on a run's stored data, such as ``verify`` and ``remove``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Unpack

from tokenmill import storage
from tokenmill.api.arguments import PathLike, build_options, path_text
from tokenmill.api.notebook_view import read_score_tables, render_html, render_text
from tokenmill.api.passes import commands
from tokenmill.api.passes.commands import PassKeywords, RemovalKeywords, open_place
from tokenmill.api.placement import redactor_of
from tokenmill.api.removal.entries import RemovalEntries
from tokenmill.backends.queues import recipe_status
from tokenmill.config.values import check_range, unknown
from tokenmill.errors import InputError
from tokenmill.executors.references.other_runs import find_result
from tokenmill.executors.references.pinned_jobs import PinnedJobs
from tokenmill.executors.run_state import JobStatus
from tokenmill.operations.curves.logged_steps import read_logged_steps
from tokenmill.operations.job_labels import state_of_run
from tokenmill.operations.lost_documents import fail_if_lost
from tokenmill.operations.report import write_report
from tokenmill.operations.sweep import summarise_sweep
from tokenmill.run_folder.files.checkpoint_index import read_metrics
from tokenmill.run_folder.files.marks import released_ports
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.jobs.sources import Source
from tokenmill.run_folder.ledger import JobFolder, input_files
from tokenmill.run_folder.reading import driver_of, folders_of, read_run

_MAX_MEMBERS = 4
"""Maximum number of members of a swept job in a plot. With two losses each, they use all eight colours."""


@dataclass(frozen=True)
class Plot:
    """Curves as an image, which a notebook shows."""

    svg: str = field(repr=False)
    """The content of an SVG file."""

    def save(self, path: PathLike) -> None:
        """Write the plot as an SVG file.

        Raises InputError if ``path`` has another image format's extension.
        """
        if (name := path_text(path, "path")).lower().endswith((".png", ".jpg", ".jpeg", ".pdf")):
            raise InputError(
                "a plot can only be saved as SVG", where="path", expected="a name that ends in .svg", got=name
            )
        storage.write_atomic(storage.absolute(path_text(path, "path")), self.svg.encode())

    def _repr_svg_(self) -> str:
        return self.svg


class Run:
    """A run, which may be complete or not. It can be passed wherever a path is expected.

    Every method reads the run folder again. The object that ``tokenmill.run`` returns is *pinned* to the jobs
    of that call: if the folder is later trained again with other options, the object keeps its own model,
    metrics, plots and outputs.

    Attributes:
        path: the absolute path or URL of the run folder.

    Raises:
        InputError: the folder is not a run.
    """

    def __init__(self, path: PathLike, *, is_pinned: bool = False) -> None:
        self.path = storage.absolute(path_text(path, "run_dir"))
        read_run(self.path)
        self._pinned = PinnedJobs(self.path) if is_pinned else None

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return self.path  # so that f"{run}:job.port" names a result

    def __repr__(self) -> str:
        return render_text(f"Run({self.path!r})", read_score_tables(self._find_folders))

    def _repr_html_(self) -> str:
        return render_html(f"Run({self.path!r})", read_score_tables(self._find_folders))

    @property
    def jobs(self) -> dict[str, JobStatus]:
        """The state, shards, counters and message of each job, by name, in dependency order."""
        return {status.name: fail_if_lost(status) for status in recipe_status(self.path)}

    @property
    def state(self) -> str:
        """One of waiting, running, complete, failed, cancelled and unfinished, as in ``tokenmill status``."""
        return state_of_run(self.path, self._states(), driven=driver_of(self.path) is not None)

    @property
    def ports(self) -> dict[str, list[str]]:
        """The names of each complete job's outputs, by job name.

        Outputs that the run deleted are left out.
        """
        ports = {}
        for name, folder in self._find_folders().items():
            if (manifest := folder.manifest()) is not None:
                written = {output["name"].partition("/")[0] for output in manifest["outputs"]}
                ports[name] = sorted(written - set(released_ports(folder.url)))
        return ports

    def outputs(self, job: str, port: str) -> list[str]:
        """Return the paths of the files in the output ``port`` of a job.

        Raises:
            InputError: there is no such job or port, the job is not complete, or the run has deleted the
                output to save space.
        """
        folder = self._pinned.find_superseded().get(job) if self._pinned else None
        if folder:
            job = folder.folder_name
        result = find_result(f"{self.path}:{job}.{port}", "Run.outputs", _format_outputs_call)
        return [file.url for file in input_files(Source(folder=result.folder, port=result.port), port)]

    def metrics(self, job: str = "") -> list[dict[str, Any]]:
        """Return a row for each logged step of a job, or of all training jobs.

        A row has ``job``, ``step`` and the metrics, and ``pandas.DataFrame`` takes the list. A pretraining
        job that is not complete has the rows up to its last checkpoint.

        Raises:
            ConfigError: there is no such job.
        """
        folders = self._find_folders(job)
        return [{"job": name, **row} for name, folder in folders.items() for row in _read_rows(folder)]

    def plot(self, *metrics: str, job: str = "") -> Plot:
        """Plot metrics over the steps of a job, or of all training jobs. The default is the losses.

        The points are the same as in the report, which covers every step. For a sweep, the best four members
        are drawn.

        Raises:
            ConfigError: there is no such job or metric.
            InputError: nothing is logged yet.
        """
        from tokenmill.operations.curves.image import draw_metrics  # it imports numpy

        worse = set() if job else self._find_worse_members()
        folders = {name: folder for name, folder in self._find_folders(job).items() if name not in worse}
        return Plot(draw_metrics(folders, metrics, self.path, job, lambda: self.metrics(job)))

    def sweep(self, *, grouped: bool = False) -> list[dict[str, Any]]:
        """Return the rows of the sweep's table, best first. The list is empty if the run has no sweep.

        A row has the swept keys twice: as text in ``values``, and with their own types in ``settings``.

        Args:
            grouped: return a row for each group of members that differ only in their seeds, with ``mean``,
                ``stderr`` and ``num_parameters``. Its ``is_best`` requires a significant difference. There
                are no such rows if no seed is swept.
        """
        summary = summarise_sweep(self.path, self._states())
        return list(summary["groups" if grouped else "rows"]) if summary else []

    def report(self) -> str:
        """Write ``report.json`` and ``report.html`` again, and return the path of the page."""
        return write_report(self.path, redactor_of(self.path))

    def verify(
        self, job: str = "", *, repair: bool = False, **options: Unpack[PassKeywords]
    ) -> dict[str, Any]:
        """Check the run's files for damage, and return what ``tokenmill verify --json`` prints.

        The result's ``damages`` and ``source_problems`` are empty if everything is intact. Here and in the
        next three methods, ``options`` are the flags of the command, such as ``executor="slurm",
        site="mine"``. With ``plan=True`` the result has the fields of a ``RunPlan``.
        """
        with open_place(self.path, options, "Run.verify") as place:
            return commands.verify_run(place, job, repair=repair)

    def remove(self, *, yes: bool = False, **options: Unpack[RemovalKeywords]) -> dict[str, Any]:
        """Find documents as ``tokenmill remove --json`` does, and with ``yes=True`` remove them permanently.

        The result's ``left`` names the files that may still hold them.
        """
        with open_place(self.path, options, "Run.remove", RemovalKeywords) as place:
            entries = build_options(RemovalEntries, options, "Run.remove")
            return commands.remove_documents(place, entries, is_confirmed=yes is True)

    def training_summary(
        self,
        job: str = "",
        *,
        step: int | None = None,
        sme: bool = False,
        all_domains: bool = False,
        **options: Unpack[PassKeywords],
    ) -> dict[str, Any]:
        """Summarize a model's training data, and return what ``tokenmill training-summary --json`` prints."""
        check_range({} if step is None else {"step": step}, at_least=1)
        with open_place(self.path, options, "Run.training_summary") as place:
            return commands.summarize_training(place, job, step, sme=sme, all_domains=all_domains)

    def search(
        self, query: str, job: str = "", *, limit: int = 10, **options: Unpack[PassKeywords]
    ) -> dict[str, Any]:
        """Search the run's documents, and return what ``tokenmill inspect --search QUERY --json`` prints."""
        check_range({"limit": limit}, at_least=1)
        with open_place(self.path, options, "Run.search") as place:
            return commands.search_run(place, job, query, limit)

    def stored_place(self) -> str:
        """Return the name by which other code loads this run's model.

        This is the run folder, or a more exact name if the folder has been trained again since.

        Raises:
            InputError: the folder was trained again, and the earlier run ended in several models.
            IdentityError: the earlier training job has been deleted.
        """
        return self._pinned.name_model() if self._pinned else self.path

    def _find_folders(self, job: str = "") -> dict[str, JobFolder]:
        """Return the job folders by name, or only that of ``job``.

        An object that ``tokenmill.run`` returned keeps the folders of that call, even if a later call has
        replaced those jobs.
        """
        earlier = self._pinned.find_superseded() if self._pinned else {}
        if not earlier:
            return folders_of(self.path, job)
        if job and job not in earlier:
            raise unknown("job", job, earlier, self.path)
        return {name: folder for name, folder in earlier.items() if job in ("", name)}

    def _find_worse_members(self) -> set[str]:
        """Return the sweep members to leave out of a plot, which they would crowd or stretch."""
        rows = self.sweep()  # best first
        candidates = [row for row in rows if row["state"] != "diverged"] or rows
        left_out = {row["job"] for row in rows}
        for origin in {row["origin"] for row in rows}:  # the job of the recipe that a member is a copy of
            members = [row["job"] for row in candidates if row["origin"] == origin]
            left_out.difference_update(members[:_MAX_MEMBERS])
        return left_out

    def _states(self) -> Mapping[str, str]:
        return {name: status.state for name, status in self.jobs.items()}


def open_run(run_dir: PathLike) -> Run:
    """Open a run folder. The run may still be running, and may run on another machine.

    Raises:
        InputError: the folder is not a run.
    """
    return Run(run_dir)


def _format_outputs_call(result: str) -> str:
    job, _, port = result.rpartition(":")[2].partition(".")
    return f"outputs({job!r}, {port!r})"


def _read_rows(folder: JobFolder) -> list[dict[str, Any]]:
    """Return a job's logged steps, or for an unfinished job those that its newest checkpoint covers."""
    records = read_logged_steps(folder)
    if records or folder.manifest() is not None:
        return records
    newest = TrainingHistory(folder).newest
    return read_metrics(newest.folder.at("progress"), last_step=newest.step) if newest else []
