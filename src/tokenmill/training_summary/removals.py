"""The removals of the runs that a model's data went through, and whether it has read their documents."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from tokenmill.data.groups import domain_of
from tokenmill.data.removal_rules.record import Removal, read_removals
from tokenmill.run_folder.files.paths import find_run, parse_job_path
from tokenmill.run_folder.files.places import resolve_links
from tokenmill.run_folder.ledger import JobFolder
from tokenmill.run_folder.lineage import list_parents
from tokenmill.run_folder.removals import refuse_unfinished
from tokenmill.training.samples.cuts import find_first_attempt
from tokenmill.training_summary.lineage import name_run

__all__: list[str] = []


@dataclass(kw_only=True)
class RemovalCount:
    """A removal, and what the model has read of its documents."""

    run_url: str
    removal: Removal
    tokens: int = 0
    documents: int = 0
    doubt: str = ""
    """The reason why the model may have read more of them; empty if the numbers are complete."""

    @property
    def time(self) -> float:
        """Seconds since 1970 at which the removal began."""
        return datetime.fromisoformat(self.removal.started_at).timestamp()

    @property
    def domain(self) -> str:
        """The domain of all removed documents, if the rules name only one; else empty."""
        removal = self.removal
        domains = {domain_of(rule) for rule in (*removal.domains, *removal.urls)}
        is_only = len(domains) == 1 and not any(
            (removal.patterns, removal.texts, removal.ids, removal.documents)
        )
        return domains.pop() if is_only else ""


class RemovalLog:
    """The removals of the runs that a summary meets; its methods raise as ``list_of_run``."""

    def __init__(self) -> None:
        self._by_run: dict[str, list[RemovalCount]] = {}

    def list_of_run(self, run_url: str) -> list[RemovalCount]:
        """Return the removals of a run.

        Raises:
            IdentityError: one is unfinished, so the run's files fit neither state.
            FormatError: a record is damaged.
        """
        if not run_url:
            return []
        run_url = resolve_links(run_url)
        if run_url not in self._by_run:
            refuse_unfinished(run_url)
            removals = read_removals(run_url)
            self._by_run[run_url] = [RemovalCount(run_url=run_url, removal=each) for each in removals]
        return self._by_run[run_url]

    def find(self, shard_url: str, time: float) -> RemovalCount:
        """Return the removal that has cut a shard at some time."""
        return next(
            each for each in self.list_of_run(find_run(resolve_links(shard_url))) if each.time == time
        )

    def add_route(
        self, job_urls: Iterable[str], reader: JobFolder, doubt: str = "", *, of_examples: bool = False
    ) -> None:
        """Add the jobs that lead to a training's files.

        A removal records the cuts only in its own run's token shards. So it may have missed a copy that a job
        of another run had made before it.

        Args:
            job_urls: the folders of those jobs.
            reader: the training.
            doubt: the reason why its reading cannot be compared with later removals, if there is one.
            of_examples: the jobs write examples, so only the removals that have cut these count.
        """
        jobs = list(map(JobFolder, job_urls))
        self.list_of_run(reader.run_url)
        for run_url in {job.run_url for job in jobs}:
            for count in self.list_of_run(run_url):
                cut = {path.folder_name for path in map(parse_job_path, count.removal.examples) if path}
                if of_examples and cut.isdisjoint(job.folder_name for job in jobs):
                    continue
                copiers = _list_readers(jobs, count.run_url)
                if doubt and find_first_attempt(reader) < count.time:
                    count.doubt = doubt
                elif any(find_first_attempt(job) < count.time for job in copiers):
                    count.doubt = "another run had copied the data"

    def describe(self) -> list[dict[str, Any]]:
        """Return plain values. Rules and reasons are left out, since they may name the person who asked."""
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
    """Yield those jobs of other runs that have an input from a run."""
    for job in jobs:
        if resolve_links(job.run_url) == run_url:
            continue
        if any(resolve_links(parent.run_url) == run_url for parent in list_parents(job)):
            yield job
