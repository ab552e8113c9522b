"""Decide whether a data file is read with the column names that a model was fine-tuned with.

A fine-tuned model records its *trained columns*, for example that its prompts were in the column ``text``.
Evaluation and later training stages all apply them to a new file by the same rule:

    the file has the trained prompt and answer columns     ──▶ use the trained columns
    otherwise, it is complete under the standard names     ──▶ use no trained column
    otherwise, trained columns supply all that it lacks    ──▶ use only those columns

A command that reads only prompts needs no answer columns. A column with exactly its standard name, such as
``prompt``, is never replaced by a trained column.
"""

from collections.abc import Mapping, Sequence

from tokenmill.tokens.chat.row_formats import NAMES, PublishedRow, Row, RowError, has_column, renamed

_ANSWER_COLUMNS = ("completion", "chosen", "rejected", "label")


def find_fitting_columns(
    row: Row, trained: Mapping[str, str], given: Mapping[str, str], answers: Sequence[Sequence[str]]
) -> dict[str, str]:
    """Return the fine-tuning's column names to read a file with, in addition to those that the user gave.

    Args:
        row: a typical row of the file.
        trained: maps a column's standard name to its name in the model's training rows.
        given: the same mapping for the columns that the user has named, which take precedence.
        answers: the alternative sets of answer columns, one of which a row needs. ``[()]`` means none.

    >>> trained = {"prompt": "text", "completion": "label"}
    >>> find_fitting_columns({"text": "Refund?", "label": "billing"}, trained, {}, [("completion",)])
    {'prompt': 'text', 'completion': 'label'}
    >>> row = {"question": "2 + 2?", "answer": "4", "label": "easy"}
    >>> find_fitting_columns(row, trained, {}, [("completion",)])
    {}
    """
    answer_columns = {standard for names in answers for standard in names}
    always_needed = [standard for standard in answer_columns if all(standard in names for names in answers)]
    reserved_names = {"prompt", *always_needed, *given.values()}
    # Collect the trained columns that this file has and that may be used.
    usable: dict[str, str] = {}
    for standard, trained_name in trained.items():
        if standard in given or trained_name in reserved_names or not has_column(row, trained_name):
            continue
        is_unneeded_answer = standard in _ANSWER_COLUMNS and standard not in answer_columns
        # A column with exactly the standard name is read in any case.
        if not is_unneeded_answer and row.get(standard) is None:
            usable[standard] = trained_name
    gap_fillers = {
        standard: name for standard, name in usable.items() if not _has_usual_column(row, standard)
    }
    # Try the three choices of the module's table, in order.
    candidates = [{}, gap_fillers]
    if _matches_training_file(row, trained, answers):
        candidates.insert(0, usable)
    return next((columns for columns in candidates if _is_complete(row, {**given, **columns}, answers)), {})


def _matches_training_file(row: Row, trained: Mapping[str, str], answers: Sequence[Sequence[str]]) -> bool:
    """Return whether a row has the trained prompt columns, and one set of answers under its trained names.

    One set is enough, because a model collects the answer columns of all its stages, such as SFT and DPO.
    """

    def is_present(standard: str) -> bool:
        if standard not in trained:
            return _has_usual_column(row, standard)
        # A column with exactly the standard name would be read in place of the trained one.
        is_hidden = trained[standard] != standard and row.get(standard) is not None
        return has_column(row, trained[standard]) and not is_hidden

    if not all(is_present(standard) for standard in trained if standard not in _ANSWER_COLUMNS):
        return False
    trained_answers = trained.keys() & _ANSWER_COLUMNS
    for names in answers:
        if not names and ("messages" in trained or not _has_usual_column(row, "messages")):
            return True  # only prompts are read, and the row is not a conversation
        # Answers that the model was not trained on are no sign that the file is like the training file.
        is_trained_set = not trained_answers or not trained_answers.isdisjoint(names)
        if names and is_trained_set and all(map(is_present, names)):
            return True
    return False


def _has_usual_column(row: Row, standard: str) -> bool:
    """Return whether a row has a column under its standard name, or under a common alias of that name."""
    return bool(PublishedRow(row).name(standard)) if standard in NAMES else has_column(row, standard)


def _is_complete(row: Row, columns: Mapping[str, str], answers: Sequence[Sequence[str]]) -> bool:
    """Return whether a row has messages, or a prompt and one of the sets of answers."""
    try:
        published = PublishedRow(renamed(row, columns))
    except RowError:  # the reader of the rows reports this
        return False
    if published.name("messages"):
        return True
    return bool(published.name("prompt")) and any(all(map(published.name, names)) for names in answers)
