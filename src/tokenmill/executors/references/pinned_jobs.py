"""Remember a run's job folders, so that a Python ``Run`` object keeps referring to its own model.

A run folder may be trained again with other options while an earlier ``Run`` object (``api.runs``) still
exists. That object must not silently switch to the new weights.
"""

import shlex

from tokenmill.errors import IdentityError, InputError
from tokenmill.executors.references.run_results import find_model_jobs, list_last_jobs
from tokenmill.run_folder.files.events import warn_once
from tokenmill.run_folder.files.paths import has_manifest, is_job
from tokenmill.run_folder.history import TrainingHistory
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import is_training
from tokenmill.run_folder.reading import folders_of


class PinnedJobs:
    """A snapshot of the job folders that a run had when this object was created."""

    def __init__(self, run_url: str) -> None:
        self._run_url = run_url
        self._folders = folders_of(run_url)

    def find_superseded(self) -> dict[str, JobFolder]:
        """Return the remembered folders by job name, if the run has been trained again since.

        Returns an empty dict if the run's training jobs are still the same.

        Raises:
            IdentityError: a remembered job has been deleted.
        """
        current = folders_of(self._run_url)
        changed = [
            name for name in self._folders | current if self._has_other_training(name, current.get(name))
        ]
        if not changed:
            return {}
        for folder in self._folders.values():
            if not is_job(folder.url):
                raise IdentityError(
                    "the run was trained again, and the jobs of this Run object have been deleted",
                    where=folder.url,
                    fix=f"for the current results: tokenmill.open_run({self._run_url!r})",
                )
        warn_once(
            f"{self._run_url} was trained again, and this Run object still refers to the earlier results; "
            "tokenmill.open_run returns the current ones"
        )
        return dict(self._folders)

    def name_model(self) -> str:
        """Return a model name that refers to the remembered jobs' model.

        Raises:
            InputError: the run was trained again, and the remembered jobs have no single final model.
        """
        folders = self.find_superseded()
        if not folders:
            return self._run_url
        jobs = list_last_jobs(folders, find_model_jobs(folders, ("checkpoint", "adapter", "reward_model")))
        names = [f"{self._run_url}:{folders[job].folder_name}" for job in jobs]
        if len(names) != 1:
            raise InputError(
                "the run was trained again, and this Run object's jobs have no single final model",
                where=self._run_url,
                fix=f"instead, name one of: {', '.join(map(shlex.quote, names or [self._run_url]))}",
            )
        return names[0]

    def _has_other_training(self, job: str, present: JobFolder | None) -> bool:
        """Return whether a training job was added, removed or replaced since the snapshot."""
        earlier = self._folders.get(job)
        if present is None:  # the job was removed
            return earlier is not None and is_job(earlier.url) and is_training(earlier)
        if not is_job(present.url) or not is_training(present):
            return False
        if earlier is None:
            return True
        if earlier.url == present.url:
            return False
        # An unfinished training job that is resumed with other options or ranks does not count as replaced.
        is_continued = any(segment.folder.url == earlier.url for segment in TrainingHistory(present).segments)
        return has_manifest(earlier.url) or not is_continued
