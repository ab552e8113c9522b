"""Read the user's documents as evaluation tasks that are scored by perplexity.

Each file of rows, such as JSON lines or CSV, becomes its own task. All other files, which mostly hold one
document each, together form the task ``documents``.
"""

import dataclasses
import itertools
import re
from collections.abc import Callable, Iterator, Mapping, Sequence

from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.data.readers import read_documents
from tokenmill.errors import FormatError, InputError
from tokenmill.evaluation.tasks.conversations import ConversationsConfig
from tokenmill.evaluation.tasks.file_names import name_file_tasks
from tokenmill.run_folder.jobs.job import Piece, Tolerance

PERPLEXITY = "perplexity"
"""A pseudo task name with which the user declares that the given files are documents."""
ROW_FORMAT = r"\.((jsonl?|csv|tsv)(\.(gz|zst|bz2|xz))?|parquet|arrow|xlsx)"
"""Matches the suffixes of files that hold rows."""


def holds_documents(piece: Piece, config: ConversationsConfig) -> bool:
    """Return whether a file starts with a document that is not a prepared item."""
    try:
        first = next(_read([piece], config, Account()), None)
    except (InputError, FormatError):
        return False  # reading the items will report the damaged file
    return first is not None and first.metadata.keys().isdisjoint({"query", "choices"})


def name_text_tasks(pieces: Sequence[Piece]) -> dict[str, str]:
    """Return the task name of each file of rows, by the file's URL."""
    names = name_file_tasks(piece for piece in pieces if re.search(f"{ROW_FORMAT}$", piece.name))
    # The suffix keeps wikitext.jsonl apart from the benchmark of that name.
    return {url: f"{name}_text" for url, name in names.items()}


def read_texts(
    pieces: Sequence[Piece],
    names: Mapping[str, str],
    config: ConversationsConfig,
    max_items: int,
    warn: Callable[[str], None],
) -> Iterator[tuple[str, str, str]]:
    """Yield (task, id, text) for each document. ``max_items`` limits each task, unless it is 0.

    ``names`` is the result of ``name_text_tasks`` for all files of the evaluation.
    """
    tasks: dict[str, list[Piece]] = {}
    for piece in pieces:
        tasks.setdefault(names.get(piece.url, "documents"), []).append(piece)
    skipped_records: list[str] = []

    def note(where: str, what: str) -> None:
        skipped_records.append(f"{where}: {what}")

    for name, task_pieces in tasks.items():
        account = Account(on_broken=note, on_passed_over=note)
        num_documents = 0
        for document in itertools.islice(_read(task_pieces, config, account), max_items or None):
            yield name, f"{num_documents}:{document.id}", document.text
            num_documents += 1
        num_broken = sum(account.broken.values())
        if num_broken > Tolerance().broken_share * (num_broken + num_documents):
            raise InputError(
                f"too many records of the task {name} cannot be read",
                where=skipped_records[0],
                got=f"{num_broken:,} of {num_broken + num_documents:,} records",
                fix="fix or remove these records",
            )
    if skipped_records:
        warn(f"records that are not scored: {len(skipped_records):,}; the first is {skipped_records[0]}")


def _read(pieces: Sequence[Piece], config: ConversationsConfig, account: Account) -> Iterator[Document]:
    """Yield the non-empty documents of the pieces, with the text column that ``config`` names."""
    text_key = config.columns.get("text", config.reader.text_key)
    reader = dataclasses.replace(config.reader, text_key=text_key, duplicate_ids="ignore")
    account.find_input = lambda _: WholeInput(pieces=pieces)
    return (document for document in read_documents(pieces, reader, account) if document.text)
