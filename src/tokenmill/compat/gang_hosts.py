"""A rule that finds the bad nodes of a gang in the records of its ranks.

Deprecated: use ``tokenmill.executors.nodes.blame``.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.run_folder.evidence.failures import NOT_THE_NODE, at_fault

_BAD_ATTEMPTS = 2
"""A node is avoided once its ranks have caused this many failed attempts of a gang."""


def bad_hosts_of_gang(records: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the sorted nodes whose ranks caused several attempts of a gang to fail."""
    hosts_by_attempt: dict[str, set[str]] = defaultdict(set)
    for record in records:
        hosts_by_attempt[str(record["attempt"])].add(str(record["host"]))
    faulty_hosts_by_attempt: dict[str, set[str]] = defaultdict(set)
    for record in at_fault(records):
        if record.get("class") not in NOT_THE_NODE:
            faulty_hosts_by_attempt[str(record["attempt"])].add(str(record["host"]))
    blame_counts: Counter[str] = Counter()
    for attempt, faulty_hosts in faulty_hosts_by_attempt.items():
        # An attempt in which every node is at fault blames none of them.
        if faulty_hosts < hosts_by_attempt[attempt]:
            blame_counts.update(faulty_hosts)
    return sorted(host for host, count in blame_counts.items() if count >= _BAD_ATTEMPTS)
