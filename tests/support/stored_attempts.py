"""Judge attempts by their records, given as the dictionaries that a job folder stores."""

from collections.abc import Iterable, Mapping
from typing import Any

from tokenmill.executors.nodes.suspects import Cause, StepEnd, weigh_evidence
from tokenmill.run_folder.evidence.failures import final_failure
from tokenmill.run_folder.evidence.records import AttemptRecord, read_records
from tokenmill.run_folder.jobs.job import Resources


def find_cause(records: Iterable[Mapping[str, Any]], end: StepEnd) -> Cause:
    """Return the cause of an attempt that failed, given the records of its ranks."""
    return weigh_evidence([AttemptRecord(record) for record in records], end)


def quarantine_reason(records: Iterable[Mapping[str, Any]], resources: Resources) -> str:
    """Return why a shard must be quarantined, given all its attempt records, or "" to retry it."""
    failure = final_failure(read_records(records), resources)
    return failure.message if failure else ""
