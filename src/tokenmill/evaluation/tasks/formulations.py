"""The ways to present a multiple-choice question to a model, called *formulations*.

    cloze       the text of every answer is scored after the question; best for small models
    letters     the answers are listed with letters, and the letters are scored
    hybrid      the answers are listed with letters, and their texts are scored
    generative  the answers are listed with letters, and the model generates one

A generative benchmark has no other formulation.

>>> from tokenmill.evaluation.tasks.benchmarks import BENCHMARKS
>>> row = {"goal": "Open a jar", "sol1": "Twist the lid", "sol2": "Pull the lid", "label": 0}
>>> question = formulate(BENCHMARKS["piqa"], row, "letters")
>>> question.query.splitlines(), question.choices
(['Question: Open a jar', 'A. Twist the lid', 'B. Pull the lid', 'Answer:'], (' A', ' B'))
"""

import hashlib
import string
from collections.abc import Callable, Mapping
from types import MappingProxyType

from tokenmill.errors import ConfigError
from tokenmill.evaluation.tasks.questions import Benchmark, GenerativeQuestion, Question, Row, spaced

LETTERS = string.ascii_uppercase


def formulate(
    benchmark: Benchmark[Question | GenerativeQuestion], row: Row, formulation: str
) -> Question | GenerativeQuestion:
    """Return the question for a row, in one of ``FORMULATIONS``.

    Raises:
        ConfigError: there is no such formulation, or the benchmark does not support it.
        KeyError, IndexError, TypeError, ValueError, AttributeError: the row has the wrong format.
    """
    question = benchmark.ask(row)
    if formulation == benchmark.formulation:
        return question
    possible = [benchmark.formulation]
    if isinstance(question, Question) and question.listing:
        possible = list(FORMULATIONS)
    if formulation not in possible:
        raise ConfigError(
            f"{benchmark.name} does not support this formulation",
            where=f"asks, {benchmark.name}, formulation",
            expected=", ".join(possible),
            got=formulation,
        )
    assert isinstance(question, Question)
    return FORMULATIONS[formulation](question)


def version_of(benchmark: Benchmark[Question | GenerativeQuestion], formulation: str) -> str:
    """Version of the prompts of a benchmark in a formulation."""
    if formulation == benchmark.formulation:
        return benchmark.prompt_version
    return f"{formulation}-{benchmark.listed_version}"


def _letters(question: Question) -> Question:
    return _list_answers(question, lambda answers: spaced(LETTERS[: len(answers)]))


def _hybrid(question: Question) -> Question:
    return _list_answers(question, spaced)


def _generative(question: Question) -> GenerativeQuestion:
    listed = _letters(question)
    right = [LETTERS[index] for index in (listed.gold, *listed.also_right)]
    return GenerativeQuestion(
        instruction=listed.instruction,
        query=listed.query,
        solution=f" {right[0]}",
        answers=tuple(right),
        judge="letter",
        stops=("\n",),
        max_new_tokens=16,
    )


def _list_answers(question: Question, choices: Callable[[tuple[str, ...]], tuple[str, ...]]) -> Question:
    """Return the question with its answers listed under letters in the prompt.

    ``choices`` maps the listed answers to the texts that are scored.
    """
    listing = question.listing
    assert listing is not None
    order = list(range(len(listing.answers)))
    # Shuffle by a hash of the text, for benchmarks whose right answer always has the same position.
    if listing.is_mixed:
        order.sort(key=lambda index: hashlib.sha256(listing.answers[index].encode()).digest())
    answers = tuple(listing.answers[index] for index in order)
    lines = [f"{letter}. {answer}" for letter, answer in zip(LETTERS[: len(order)], answers, strict=True)]
    return Question(
        instruction=listing.instruction,
        query="\n".join([listing.question, *lines, "Answer:"]),
        choices=choices(answers),
        gold=order.index(question.gold),
        also_right=tuple(sorted(order.index(index) for index in question.also_right)),
    )


FORMULATIONS: Mapping[str, Callable[[Question], Question | GenerativeQuestion]] = MappingProxyType(
    {"cloze": lambda question: question, "letters": _letters, "hybrid": _hybrid, "generative": _generative}
)
"""For each formulation, the function that converts a cloze question to it."""
