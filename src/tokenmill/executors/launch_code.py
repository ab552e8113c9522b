"""Find the code snapshot from which the tasks of a SLURM launch import.

A run copies ("freezes") its code into a snapshot, so that later edits do not affect queued jobs. The SLURM
executor keeps a ``LaunchCode`` to locate that snapshot when it builds batch scripts.
"""

from tokenmill.executors.frozen.snapshot import FrozenCode, Snapshot, read_frozen, snapshot_path
from tokenmill.executors.launch import Launch
from tokenmill.executors.sites.site import Site
from tokenmill.run_folder.changes import record_modules
from tokenmill.run_folder.jobs.job import Recipe


class LaunchCode:
    """Finds the code snapshot of a launch, or in a dry run the snapshot that would be made.

    Attributes:
        keeps_snapshot: whether the driver reuses the run's existing snapshot instead of the current code.
    """

    def __init__(self, site: Site) -> None:
        self.keeps_snapshot = False
        self._site = site
        self._previewed: tuple[Recipe, FrozenCode] | None = None
        """The recipe of the last dry run, with the record of the snapshot that it would get."""

    def snapshot(self, launch: Launch) -> str:
        """Return the path of a launch's snapshot, or "" if it has none. Nothing is written."""
        run_url = launch.folder.run_url
        if launch.recipe is None:  # not a dry run, so the run folder records the snapshot
            return snapshot_path(run_url, read_frozen(run_url))
        if self._previewed is None or self._previewed[0] is not launch.recipe:
            snapshot = Snapshot(launch.recipe.in_order(), self._site, run_url)
            self._previewed = (launch.recipe, snapshot.record)
        return snapshot_path(run_url, self._previewed[1])

    def record(self, launch: Launch) -> None:
        """Record in the job's folder which versions of the user's modules the job starts with."""
        if frozen := read_frozen(launch.folder.run_url):
            record_modules(launch.folder, frozen.jobs.get(launch.folder.job.name, {}))
