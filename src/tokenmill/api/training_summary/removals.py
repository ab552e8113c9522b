"""Track the document removals in the runs that a model's data went through.

The summary reports each removal, and whether the model had read its documents before. ``pretraining`` and
``tuning`` fill in these counts.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from tokenmill.api.training_summary.lineage import name_run
from tokenmill.data.groups import domain_of
from tokenmill.data.removal_rules.record import Removal, read_removals
from tokenmill.run_folder.files.paths import find_run, parse_job_path
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_parents
from tokenmill.run_folder.removals import refuse_unfinished
from tokenmill.training.samples.cuts import find_first_attempt


@dataclass(kw_only=True)
class RemovalCount:
    """A removal, and how many of its tokens and documents the model has read."""

    run_url: str
    removal: Removal
    tokens: int = 0
    documents: int = 0
    doubt: str = ""
    """The reason why the model may have read more than was counted, or "" if the counts are complete."""

    @property
    def time(self) -> float:
        """The Unix time at which the removal began."""
        return datetime.fromisoformat(self.removal.started_at).timestamp()

    @property
    def domain(self) -> str:
        """The domain of all removed documents if the removal's rules name only one, or else ""."""
        removal = self.removal
        domains = {domain_of(rule) for rule in (*removal.domains, *removal.urls)}
        has_other_rules = any((removal.patterns, removal.texts, removal.ids, removal.documents))
        return domains.pop() if len(domains) == 1 and not has_other_rules else ""


class RemovalLog:
    """The removals of all runs that a summary covers.

    Its methods raise the same errors as ``list_of_run``.
    """

    def __init__(self) -> None:
        self._by_run: dict[str, list[RemovalCount]] = {}

    def list_of_run(self, run_url: str) -> list[RemovalCount]:
        """Return the removals of a run.

        Raises:
            IdentityError: a removal is unfinished, so the run's files match neither the old nor the new
                state.
            FormatError: a removal's record is damaged.
        """
        if not run_url:
            return []
        run_url = resolve_links(run_url)
        if run_url not in self._by_run:
            refuse_unfinished(run_url)
            removals = read_removals(run_url)
            self._by_run[run_url] = [RemovalCount(run_url=run_url, removal=removal) for removal in removals]
        return self._by_run[run_url]

    def find(self, shard_url: str, time: float) -> RemovalCount:
        """Return the removal that cut a shard at the given time."""
        return next(
            count for count in self.list_of_run(find_run(resolve_links(shard_url))) if count.time == time
        )

    def add_route(
        self, job_urls: Iterable[str], reader: JobFolder, doubt: str = "", *, of_examples: bool = False
    ) -> None:
        """Load the removals in the runs that prepared a training job's files.

        A removal is marked as doubtful if the model may have read more of its documents than can be counted.
        A removal records its cuts only in its own run's token shards. So it may have missed a copy that a job
        of another run had made before it.

        Args:
            job_urls: the folders of the jobs that prepared the files.
            reader: the training job.
            doubt: the reason why its reading cannot be compared with later removals, if there is one.
            of_examples: whether the jobs write fine-tuning examples. Only removals that cut these then count.
        """
        jobs = list(map(JobFolder, job_urls))
        self.list_of_run(reader.run_url)  # loads the removals of the training job's own run
        for run_url in {job.run_url for job in jobs}:
            for count in self.list_of_run(run_url):
                example_paths = map(parse_job_path, count.removal.examples)
                folders_with_cut_examples = {path.folder_name for path in example_paths if path}
                if of_examples and folders_with_cut_examples.isdisjoint(job.folder_name for job in jobs):
                    continue
                copying_jobs = _list_readers(jobs, count.run_url)
                if doubt and find_first_attempt(reader) < count.time:
                    count.doubt = doubt
                elif any(find_first_attempt(job) < count.time for job in copying_jobs):
                    count.doubt = "another run had copied the data"

    def describe(self) -> list[dict[str, Any]]:
        """Return the removals as plain values.

        Their rules and reasons are left out, since those may name the person who asked for the removal.
        """
        return [
            {
                "run": name_run(count.run_url),
                "number": count.removal.number,
                "origin": name_run(count.removal.origin) if count.removal.origin else "",
                "date": count.removal.started_at[:10],
                "documents": count.removal.num_documents,
                "read_documents": count.documents,
                "read_tokens": count.tokens,
                "doubt": count.doubt,
            }
            for counts in self._by_run.values()
            for count in counts
        ]


def _list_readers(jobs: Iterable[JobFolder], run_url: str) -> Iterator[JobFolder]:
    """Yield the jobs that belong to other runs, but have an input from the run ``run_url``."""
    for job in jobs:
        if resolve_links(job.run_url) == run_url:
            continue
        if any(resolve_links(parent.run_url) == run_url for parent in list_parents(job)):
            yield job
