"""Refuse a user's rows if a part of their question is in a column that the model would not be shown.

``conversations`` and ``choice_rows`` call this module, unless the user has named the prompt's column.
"""

import json
import re
import shlex
import string

from tokenmill.errors import InputError
from tokenmill.tokens.chat.row_formats import Row

_PASSAGE = re.compile(
    r"((passage|context|article|paragraph|document)s?|story|premise|background)(_text)?", re.IGNORECASE
)
"""Only a column's name marks a passage. A long text under another name often contains the answer."""
_OPTIONS = re.compile(r"(answer_)?(options|choices)|endings|alternatives", re.IGNORECASE)
_ASK_WITHOUT = "to ask without them, name the prompt: --prompt-column NAME"


def refuse_hidden_columns(unused: Row, prompt: str, where: str) -> None:
    """Raise ``InputError`` if one of a row's ``unused`` columns holds a passage or choices.

    A column is accepted if ``prompt`` already contains its text.
    """
    _refuse_letter_columns(unused, where)
    for name, cell in unused.items():
        parts = cell if isinstance(cell, list) else [cell]
        if _PASSAGE.fullmatch(name.strip()):
            fix = (
                "to add a text to the column question or instruction: "
                f"--columns {shlex.quote(f'{{input: {name}}}')}; for other layouts, define a task in YAML"
            )
        elif _OPTIONS.fullmatch(name.strip()):
            fix = f"to score multiple choice: --columns {shlex.quote(f'{{choices: {name}}}')}"
        else:
            continue
        if any(part and str(part).strip() not in prompt for part in parts):
            raise InputError(
                f"the column {name} looks like parts of the questions, which the model would not be shown",
                where=where,
                fix=f"{fix}; {_ASK_WITHOUT}",
            )


def _refuse_letter_columns(unused: Row, where: str) -> None:
    """Raise ``InputError`` if a row has choices in the columns A, B, …, which the model would not see."""
    if "A" not in unused or "B" not in unused:
        return
    letters = [letter for letter in string.ascii_uppercase if letter in unused]
    definition = {
        "kind": "multiple_choice",
        "name": "choices",
        "query": "Question: {{ question }} Answer:",
        "choices": ["{{ " + letter + " }}" for letter in letters],
        "gold": "{{ " + json.dumps(letters) + ".index(answer) }}",
    }
    # The job cannot write to the user's working directory, so print a command. With `set -C`, the shell does
    # not overwrite an existing file.
    command = f"(set -C; echo {shlex.quote(json.dumps(definition))} > choices.yaml)"
    raise InputError(
        f"the columns {', '.join(letters)} look like choices, which the model would not be shown",
        where=where,
        fix=f"{_ASK_WITHOUT}; to score multiple choice with the "
        f"columns question and answer, add choices.yaml to the tasks:\n  {command}",
    )
