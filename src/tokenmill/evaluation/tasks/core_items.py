"""Read the items of a CORE task, in the order and with the few-shot examples of nanochat's scorer.

``manager`` calls this module in place of the usual reader. The rows of a file are shuffled once. Row i of
that order becomes the item with the id i, and its examples are sampled from the other rows with a seed that
depends on i. Every shard reads the whole file for this, so that no prompt depends on sharding or on
``max_items``.
"""

import dataclasses
import random
from collections.abc import Iterator, Sequence

from tokenmill.data.rows import read_records
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.tasks.core import CORE_BENCHMARKS, CORE_PROMPTS, CORE_TASKS
from tokenmill.evaluation.tasks.fewshot import SEPARATOR
from tokenmill.evaluation.tasks.items import Item, check_item, place_of
from tokenmill.evaluation.tasks.questions import NOT_A_ROW, Question, Row
from tokenmill.evaluation.tasks.suites import PromptingConfig
from tokenmill.run_folder.jobs.job import Piece

_ORDER_SEED = 1337
_FIRST_EXAMPLES_SEED = 1234


def read_core(piece: Piece, name: str, num_shots: int) -> Iterator[Item]:
    """Yield the items in a piece of a CORE task's file, in the shuffled order of the whole file.

    Raises:
        InputError: the file is unreadable, a row has the wrong format, or there are too few rows for
            examples.
    """
    whole_file = dataclasses.replace(piece, start=0, end=max(piece.num_bytes, piece.end))
    rows = [
        (position, _build_question(name, row, piece, position)) for position, row in read_records(whole_file)
    ]
    if len(rows) <= num_shots:
        raise InputError(
            "the file has too few rows for an item and its few-shot examples",
            where=piece.name,
            expected=f"{num_shots + 1} or more",
            got=str(len(rows)),
            fix=f"pass the whole file of {name}, and set max_items to evaluate fewer items",
        )
    random.Random(_ORDER_SEED).shuffle(rows)
    # Examples come from all rows of the file, but only the rows of this piece become items.
    if piece == whole_file:
        positions_in_piece = {position for position, _ in rows}
    else:
        positions_in_piece = {position for position, _ in read_records(piece)}
    solved_examples = [question.solved + SEPARATOR for _, question in rows]
    for index, (position, question) in enumerate(rows):
        if position in positions_in_piece:
            item = Item(
                id=str(index),
                task=name,
                prompt_version=prompt_version(num_shots),
                query=_sample_examples(solved_examples, index, num_shots) + question.query,
                choices=question.choices,
                gold=question.gold,
                common_end=question.common_end,
                span=CORE_TASKS[name].span,
            )
            check_item(item, place_of(piece, position), CORE_BENCHMARKS[name].min_choices)
            yield item


def _build_question(name: str, row: Row, piece: Piece, position: int) -> Question:
    """Build the question for a row of the CORE task ``name``. Raises ``InputError`` for an invalid row."""
    try:
        question = CORE_BENCHMARKS[name].ask(row)
        question.solved  # noqa: B018  # fails if gold is not an index
    except NOT_A_ROW as error:
        raise InputError(
            f"a row does not have the format of the task {name}",
            where=place_of(piece, position),
            expected=f"a row of llm-foundry's {CORE_TASKS[name].path}.jsonl",
            got=f"{type(error).__name__}: {error}",
            fix=f"pass the name {name} instead of the file, so that the published file is fetched",
        ) from error
    return question


def _sample_examples(solved: Sequence[str], index: int, num_shots: int) -> str:
    """Sample and join the few-shot examples for item ``index``, from all rows except that item's own."""
    others = random.Random(_FIRST_EXAMPLES_SEED + index).sample(range(len(solved) - 1), num_shots)
    return "".join(solved[other + 1 if other >= index else other] for other in others)


def prompt_version(num_shots: int) -> str:
    """Return the prompt version of CORE items with ``num_shots`` few-shot examples."""
    return f"{CORE_PROMPTS} {num_shots}-shot" if num_shots else CORE_PROMPTS


def check_core_options(name: str, options: PromptingConfig, shots: Sequence[Piece]) -> None:
    """Raise ``ConfigError`` if a CORE task is given prompt options or example files that it cannot use."""
    allowed = dataclasses.asdict(PromptingConfig(formulation="cloze", num_shots=options.num_shots))
    unused = [f"{key}={value}" for key, value in dataclasses.asdict(options).items() if value != allowed[key]]
    if unused or shots:
        raise ConfigError(
            "CORE tasks have fixed prompts and take few-shot examples from their own rows",
            where=f"asks and shots, {name}",
            expected="no option but num_shots, and no file of examples",
            got=", ".join([*unused, *(piece.name for piece in shots)]),
            fix="remove these options and files",
        )


def check_core_model(*, as_chat: bool, has_endpoint: bool) -> None:
    """Raise ``ConfigError`` for a chat template or an endpoint, which cannot score CORE's token spans."""
    if as_chat or has_endpoint:
        raise ConfigError(
            "CORE tasks score token ids of plain text, so they need a checkpoint and no chat template",
            where="as_chat" if as_chat else "endpoint",
            expected="a checkpoint without a chat template",
            fix="set as_chat=false" if as_chat else "pass the model's files, or use the suite high-signal",
        )
