"""The job that builds the word frequency table which the filter ``filters.unigram`` reads."""

from collections import Counter
from dataclasses import dataclass, field

from tokenmill.data.block_inputs import pieces_of
from tokenmill.data.readers import ReaderConfig, read_documents
from tokenmill.data.task_reading import account_of, report_reading
from tokenmill.data.words import split_words
from tokenmill.errors import InputError
from tokenmill.run_folder.jobs.job import Task
from tokenmill.run_folder.jobs.ports import Ports, ports, role

FILE_NAME = "unigrams.csv"


@dataclass(frozen=True, kw_only=True)
class TrainUnigramConfig:
    """Word counting options."""

    reader: ReaderConfig = field(default_factory=ReaderConfig)
    """Options for reading the documents."""
    min_count: int = 2
    """Minimum number of occurrences for a word to enter the table."""
    most_words: int = 1_000_000
    """Maximum number of words in the table. The most frequent ones are kept."""


@role("data_model")
@ports(lambda config: Ports(needs=(config.reader.input,), gives=("unigrams",)))
def run(config: TrainUnigramConfig, task: Task) -> None:
    """Count the lower-cased words of all documents. The job runs as one shard (``mode: whole``).

    Raises:
        InputError: no word occurs often enough.
    """
    account = account_of(task)
    # Count the whitespace-separated chunks first, so that each distinct chunk is split into words only once.
    chunks: Counter[str] = Counter()
    for document in read_documents(pieces_of(task, config.reader.input), config.reader, account):
        chunks.update(document.text.split())
    counts: Counter[str] = Counter()
    for chunk, count in chunks.items():
        for word in split_words(chunk):
            counts[word.lower()] += count
    kept = [(word, count) for word, count in counts.items() if count >= config.min_count]
    if not kept:
        raise InputError(
            "no word occurs often enough to be kept",
            where=task.job.name,
            expected=f"at least {config.min_count} occurrences",
        )
    kept.sort(key=lambda item: (-item[1], item[0]))
    lines = ["word,count", *(f"{word},{count}" for word, count in kept[: config.most_words])]
    with task.output(f"unigrams/{FILE_NAME}") as output:
        output.write(("\n".join(lines) + "\n").encode("utf-8", "replace"))
    report_reading(task, account)
    task.counters.add("unigram/words", len(lines) - 1)
