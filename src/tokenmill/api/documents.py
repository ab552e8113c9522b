"""The public function ``tokenmill.read_documents``, which reads documents the way a job does.

``api.output_file`` also uses the helpers here. A *piece* is a file or a part of one, as the readers take it.
"""

import sys
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

from tokenmill.api.arguments import PathLike, path_text
from tokenmill.config.values import Place, build
from tokenmill.data import readers
from tokenmill.data.document import Document
from tokenmill.data.formats.account import Account, WholeInput
from tokenmill.errors import FixScope, FormatError, InputError
from tokenmill.executors.references.finder import InputFinder
from tokenmill.recipes.run_documents import resolve_run_folder
from tokenmill.run_folder.graph import source_of
from tokenmill.run_folder.jobs.job import Piece, Recipe, Tolerance
from tokenmill.run_folder.jobs.plan import cut
from tokenmill.run_folder.ledger import input_files

_WHERE = "tokenmill.read_documents"
_INPUT = "documents"


def read_documents(paths: PathLike | Sequence[PathLike], **reader: Any) -> Iterator[Document]:
    """Return an iterator over the documents at one or more paths, read as a job would read them.

    Records that are broken or skipped are counted in one warning after the last document. As in a job, it is
    an error if over 1 % of the records are broken, or if a file ends too early. ``max_broken_share`` sets
    another limit.

    Args:
        paths: a file in any input format, a folder, a glob, a URL, ``RUN:job.port``, or a run folder. A run
            folder means the run's final documents.
        reader: the fields of ``ReaderConfig``, such as ``text_key="content"`` or ``on_broken="stop"``.

    Raises:
        ConfigError: an option is unknown or invalid.
        InputError: a path does not exist. During iteration: a file has an unknown format or lacks the text.
        FormatError: during iteration, more records are broken than the options allow, or an encoding is
            unknown.
    """
    options = build(readers.ReaderConfig, reader, _WHERE)
    path_list = paths if isinstance(paths, list | tuple) else [paths]
    path_texts = [path_text(path, _WHERE) for path in path_list]
    accepts_loss = "max_broken_share" in reader or reader.get("on_broken") == "count"
    return read_pieces(find_pieces(path_texts), options, accepts_loss=accepts_loss)


def find_pieces(texts: Sequence[str]) -> list[Piece]:
    """Return a ``Piece`` that covers the whole file for each file at the given paths.

    Raises InputError if nothing is found.
    """
    finder = InputFinder(is_needed=True, place=Place(_WHERE))
    urls = finder.urls(_INPUT, [resolve_run_folder(text, _WHERE) for text in texts])
    source = source_of(Recipe(name="read", inputs={_INPUT: urls}, jobs=(), results=finder.results), _INPUT)
    assert source is not None, "the finder refuses an empty list"
    shards = cut(input_files(source, _INPUT), sys.maxsize, split_files=False)
    return [piece for shard in shards for piece in shard]


def read_pieces(
    pieces: Sequence[Piece], options: readers.ReaderConfig, *, accepts_loss: bool = False
) -> Iterator[Document]:
    """Yield the documents of ``pieces``, and at the end warn about records that could not be read.

    Raises:
        FormatError: more is lost than a job tolerates by default, and ``accepts_loss`` is not set.
    """
    problems: list[str] = []
    num_problems = 0

    def count_problem(where: str, what: str) -> None:
        nonlocal num_problems
        num_problems += 1
        if not problems:  # only the first problem is shown
            problems.append(f"{where}: {what}")

    whole_input = WholeInput(pieces=pieces)
    account = Account(on_broken=count_problem, on_passed_over=count_problem, find_input=lambda _: whole_input)
    try:
        yield from readers.read_documents(pieces, options, account)
        account.check_encodings()
        if not accepts_loss:
            _check_loss(account, problems)
    except (InputError, FormatError) as error:
        error.scope_fix(FixScope(arguments="reader"))
        raise
    if count := account.noted.get("replaced_bytes"):
        warnings.warn(
            f"texts that are not UTF-8: {count:,} (replaced_bytes); "
            "pass encoding=NAME to name their encoding",
            stacklevel=2,
        )
    if problems:
        warnings.warn(
            f"records that could not be read: {num_problems:,}; the first is {problems[0]}", stacklevel=2
        )


def _check_loss(account: Account, problems: Sequence[str]) -> None:
    """Raise FormatError if a file is truncated, or if more is broken than a job tolerates by default."""
    share = Tolerance().broken_share
    if "cut_off" in account.broken or account.exceeds(share):
        raise FormatError(
            "too much of the input cannot be read",
            where=_WHERE,
            expected=f"whole files, with at most {share:.0%} of broken records",
            got="; ".join([f"{account.count_broken().total():,} broken", *problems]),
            fix="repair the input, or continue without the missing records: max_broken_share=1",
        )
