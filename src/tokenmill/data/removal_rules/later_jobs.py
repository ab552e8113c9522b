"""Keep removed documents out of the jobs that a run starts after a removal.

A later job may read the removed documents again from the original input. Readers and writers therefore ask
this module for the rules of the run's removals, and drop the documents that match.
"""

import functools
import itertools
from collections.abc import Iterator

from tokenmill.data.document import Document
from tokenmill.data.removal_rules.record import read_removals
from tokenmill.data.removal_rules.rules import Rules
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.removals import ENTRY_LISTS


def read_run_rules(task: Task) -> Rules | None:
    """Return the combined rules of all removals from a task's run, or None if there are none.

    The rules are not part of any job's config, so a removal does not change the jobs' identities.
    """
    run_url = task.run_url
    # An attempt's name begins with the id of its launch.
    return _read_rules(run_url, task.attempt.partition("-")[0]) if run_url else None


@functools.lru_cache(maxsize=1)
def _read_rules(run_url: str, launch: str) -> Rules | None:
    """Read a run's removal records and combine their rules.

    ``launch`` is only a cache key. No removal can start during a launch, so one read per launch is enough.
    """
    removals = read_removals(run_url)
    if not removals:
        return None
    entries_by_kind = {
        name: sorted({entry for removal in removals for entry in getattr(removal, name)})
        for name in (*ENTRY_LISTS, "documents")
    }
    # Omit the ids that were generated for an earlier run's rows. In this run they name other rows.
    entries_by_kind["ids"] = sorted(
        set().union(*(set(removal.ids) - set(removal.earlier_ids) for removal in removals))
    )
    anchors = {name: anchor for removal in removals for name, anchor in removal.anchors.items()}
    rules = Rules(**entries_by_kind, anchors=anchors)
    certain_ids = set().union(*(set(removal.ids) - set(removal.doubtful_ids) for removal in removals))
    rules.doubtful_ids = frozenset(entries_by_kind["ids"]) - certain_ids
    return rules


def without_removed(task: Task, documents: Iterator[Document]) -> Iterator[Document]:
    """Filter out the documents that a removal from the task's run matches.

    Use this for documents that may not have come through a reader, which would have dropped them.
    """
    rules = read_run_rules(task)
    return documents if rules is None else itertools.filterfalse(rules.match, documents)
