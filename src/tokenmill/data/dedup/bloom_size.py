"""The job that counts documents, lines and words, so that a Bloom filter can be sized for them.

    documents ──> run_count ──> counts ──> both passes of ``bloom``, with expected_items: 0

The counts depend neither on the sharding nor on compression, so neither do the filter's false positives.
"""

from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.dedup import workloads
from tokenmill.data.dedup.compared import compared_words
from tokenmill.data.guard import DocumentGuard
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.text.plain import plain_of
from tokenmill.errors import FormatError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role
from tokenmill.run_folder.jobs.workload import workload

COUNTS = "counts"
"""Name of the counting job's output, and of the Bloom filter's input that reads it."""
_VERSION = 1
_COUNTED = {"document": "documents", "lines": "lines", "ngrams": "words", "paragraphs": "words"}
"""Maps the unit that a Bloom filter compares to the count that bounds its number of items."""
_MIN_ITEMS = 1_000_000
"""Minimum capacity. A filter of this size is cheap, and spares a small corpus false positives."""


@dataclass(frozen=True, kw_only=True)
class CountConfig:
    """Settings of the job that counts the items for a Bloom filter."""

    reader: ReaderConfig = field(default_factory=lambda: ReaderConfig(input="documents"))
    """Reader options."""


@role("dedup_tables")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=(COUNTS,)))
@workload(lambda config: workloads.bloom_count(config.reader.input))
def run_count(config: CountConfig, task: Task) -> None:
    """Count the documents, lines and words of the shard, and write them to a JSON file."""
    account = account_of(task)
    counts = dict.fromkeys(_COUNTED.values(), 0)
    documents = read_documents(pieces_of(task, config.reader.input), config.reader, account)
    guard = DocumentGuard(task, "counting")
    for document, words in guard.each(documents, lambda document: compared_words(document, numbers=True)):
        counts["documents"] += 1
        counts["lines"] += plain_of(document).text.count("\n") + 1
        counts["words"] += len(words)
    with task.output(f"{COUNTS}/{task.shard_name}.json") as output:
        output.write(storage.dump_json({"version": _VERSION, **counts}))
    report_reading(task, account)


def read_num_items(task: Task, unit: str) -> int:
    """Return the number of items for which to size a Bloom filter, from the input ``counts``.

    Raises:
        FormatError: a file of that input was not written by ``run_count``.
    """
    total = 0
    for piece in pieces_of(task, COUNTS):
        counts = storage.read_json(piece.url)
        if not isinstance(counts, dict) or counts.get("version") != _VERSION or _COUNTED[unit] not in counts:
            raise FormatError(
                "the file does not hold the counts for a Bloom filter",
                where=piece.url,
                expected=f"a file of {__name__}.run_count, version {_VERSION}",
                fix=f"--set jobs.JOB.inputs.{COUNTS}=COUNTING_JOB.{COUNTS}",
            )
        total += counts[_COUNTED[unit]]
    return max(total, _MIN_ITEMS)
