"""Read custom tasks and suites from YAML files, which define how a row becomes a prompt.

A file has the key ``kind`` (``multiple_choice``, ``generative`` or ``suite``), and the fields of the
dataclass for that kind. Text fields are Jinja2 templates over the columns of a row. A field that needs a list
or a number takes a single ``{{ expression }}``, whose value is used without conversion to text. Examples are
in ``configs/evaluation``.

Templates run in Jinja2's sandbox. Using a column that a row lacks is an error, not an empty text.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from tokenmill.base.extras import optional
from tokenmill.config.values import Place, build, unknown
from tokenmill.config.yaml_values import load_yaml
from tokenmill.errors import ConfigError
from tokenmill.evaluation.grading.answers import PYTHON
from tokenmill.evaluation.grading.program_tests import LAYOUTS, tests_as_text
from tokenmill.evaluation.tasks.items import REWARD
from tokenmill.evaluation.tasks.questions import (
    NOT_A_ROW,
    Benchmark,
    GenerativeQuestion,
    Listing,
    Question,
    Row,
)
from tokenmill.evaluation.tasks.suites import Suite
from tokenmill.run_folder.jobs.job import Piece


@dataclass(frozen=True, kw_only=True)
class TaskDefinition:
    """The fields that multiple-choice and generative task definitions share."""

    name: str
    """Name of the task."""
    version: int | str = 1
    """Version of the prompts. Increment it whenever a prompt changes."""
    source: str = "unknown"
    """Origin of the rows."""
    licence: str = "unknown"
    """Licence of the rows."""
    instruction: str = ""
    """Template of the text before the first example and the query."""
    query: str
    """Template of the text before the answer."""
    subtask_key: str = ""
    """Column that splits the rows into subtasks."""
    id_key: str = "id"
    """Column with a row's id."""
    num_shots: int = 0
    """Number of few-shot examples."""


@dataclass(frozen=True, kw_only=True)
class ChoiceDefinition(TaskDefinition):
    """A multiple-choice task."""

    choices: tuple[str, ...] | str
    """Templates of the possible answers, or an expression that gives the list of them."""
    delimiter: str = " "
    """Text between query and answer."""
    gold: int | str
    """Zero-based index of the right choice, or an expression that gives it or a list of several."""
    question: str = ""
    """Template of the question alone. Required for formulations that list the answers."""
    metric: str = "accuracy_per_character"
    """Primary metric, a name in ``results.json``."""
    min_choices: int = 2
    """Minimum number of choices. With 1, the task tests whether greedy decoding generates the only choice."""


@dataclass(frozen=True, kw_only=True)
class GenerativeDefinition(TaskDefinition):
    """A generative task."""

    answers: tuple[str, ...] | str = ()
    """Templates of the right answers, or an expression that gives one answer or a list of them.

    The judge ``reward`` needs no answers.
    """
    solution: str = ""
    """Template of the text after the query in a few-shot example.

    If empty, it is a space and the first right answer.
    """
    judge: str = "exact"
    """Name of a judge in ``evaluation.grading.answers``, or ``reward`` for the job's reward function."""
    stops: tuple[str, ...] = ()
    """Stop sequences."""
    max_new_tokens: int = 256
    """Maximum tokens of an answer."""
    metric: str = "exact_match"
    """Primary metric, a name in ``results.json``."""


def read_definition(piece: Piece) -> Benchmark[Question | GenerativeQuestion] | Suite:
    """Read the task or the suite that a YAML file defines.

    Raises:
        ConfigError: the file is not YAML, a field is wrong, or a template does not parse.
        MissingExtraError: the package jinja2 is not installed.
    """
    values = load_yaml(piece.url)
    kind = values.mapping.pop("kind", "")
    if kind == "suite":
        return build(Suite, values.mapping, values.place)
    if kind == "multiple_choice":
        choice = build(ChoiceDefinition, values.mapping, values.place)
        return _choice_benchmark(choice, _Templates(choice, values.place))
    if kind == "generative":
        generative = build(GenerativeDefinition, values.mapping, values.place)
        if not generative.answers and generative.judge != REWARD:
            where = str(values.place.at("answers"))
            raise ConfigError(
                "a task definition has no right answers", where=where, fix='answers: ["{{ COLUMN }}"]'
            )
        return _generative_benchmark(generative, _Templates(generative, values.place))
    raise unknown("kind", str(kind), ["generative", "multiple_choice", "suite"], values.place.at("kind"))


def _choice_benchmark(
    task: ChoiceDefinition, templates: "_Templates"
) -> Benchmark[Question | GenerativeQuestion]:
    """Build the benchmark for a multiple-choice definition, whose templates turn rows into questions."""
    instruction = templates.text("instruction")
    query = templates.text("query")
    choices = templates.texts("choices")
    gold = templates.value("gold")
    question = templates.text("question")

    def ask(row: Row) -> Question:
        answers = choices(row)
        right = gold(row)
        right = right if isinstance(right, list | tuple) else [right]
        first, *others = (int(str(index)) for index in right)  # via str, to reject 1.5 and true
        listing = Listing(instruction=instruction(row), question=question(row), answers=answers)
        return Question(
            instruction=instruction(row),
            query=query(row),
            choices=tuple(f"{task.delimiter}{answer}" for answer in answers),
            gold=first,
            also_right=tuple(others),
            listing=listing if task.question else None,
        )

    return _build_benchmark(task, ask, metric=task.metric, min_choices=task.min_choices)


def _generative_benchmark(
    task: GenerativeDefinition, templates: "_Templates"
) -> Benchmark[Question | GenerativeQuestion]:
    """Build the benchmark for a generative definition, whose templates turn rows into questions."""
    instruction = templates.text("instruction")
    query = templates.text("query")
    answers = templates.texts("answers")
    solution = templates.text("solution")

    if task.judge == PYTHON:
        answers = _build_test_reader(task, templates)

    def ask(row: Row) -> GenerativeQuestion:
        right = answers(row)
        has_no_answer = task.judge == REWARD and not right  # only a reward function can do without answers
        return GenerativeQuestion(
            instruction=instruction(row),
            query=query(row),
            solution=solution(row) or ("" if has_no_answer else f" {right[0]}"),
            answers=right,
            judge=task.judge,
            stops=task.stops,
            max_new_tokens=task.max_new_tokens,
        )

    metric = REWARD if task.judge == REWARD else task.metric
    return _build_benchmark(task, ask, metric=metric, formulation="generative")


def _build_test_reader(task: GenerativeDefinition, templates: "_Templates") -> Callable[[Row], tuple[str]]:
    """Return a function that reads all tests of a row as one string, in any of the supported formats."""
    read = templates.value("answers") if isinstance(task.answers, str) else templates.texts("answers")

    def read_row(row: Row) -> tuple[str]:
        value = read(row)
        if not isinstance(task.answers, str) and len(value) == 1:
            [value] = value
        try:
            tests = tests_as_text(value, row)
        except ValueError as error:
            raise ValueError(f"the answers are not valid tests: expected {LAYOUTS}, got {error}") from error
        if not tests:
            raise ValueError("the row has no tests, so every program would pass")
        return (tests,)

    return read_row


def _build_benchmark(
    task: TaskDefinition, ask: Callable[[Row], Question | GenerativeQuestion], **fields: Any
) -> Benchmark[Question | GenerativeQuestion]:
    """Build a benchmark from the fields that all definitions share, and the extra ``fields`` of its kind."""
    return Benchmark(
        name=task.name,
        prompt_version=str(task.version),
        listed_version=str(task.version),
        ask=ask,
        source=task.source,
        licence=task.licence,
        num_shots=task.num_shots,
        subtask_key=task.subtask_key,
        id_key=task.id_key,
        **fields,
    )


def _not_null(value: Any) -> Any:
    """Reject null values in a rendered template."""
    if value is None:
        raise ValueError("a column of the row is null")
    return value


class _Templates:
    """Compiles the Jinja2 templates in the fields of a task definition."""

    def __init__(self, task: TaskDefinition, place: Place) -> None:
        purpose = f"a custom task, {place}"
        self._jinja = optional("jinja2", purpose, "train")  # torch needs it as well
        self._environment = optional("jinja2.sandbox", purpose, "train").ImmutableSandboxedEnvironment(
            undefined=self._jinja.StrictUndefined, keep_trailing_newline=True, finalize=_not_null
        )
        self._task = task
        self._place = place

    def text(self, key: str) -> Callable[[Row], str]:
        """Return a function that renders the template in the field ``key`` for a row."""
        return self._compile_template(getattr(self._task, key), self._place.at(key))

    def value(self, key: str) -> Callable[[Row], Any]:
        """Return a function that evaluates the field's expression for a row. A non-string is a constant."""
        source = getattr(self._task, key)
        return (
            self._compile_expression(source, self._place.at(key))
            if isinstance(source, str)
            else lambda _: source
        )

    def texts(self, key: str) -> Callable[[Row], tuple[str, ...]]:
        """Return a function that gives the field's texts for a row, from templates or one expression."""
        source = getattr(self._task, key)
        if not isinstance(source, str):
            templates = [
                self._compile_template(text, self._place.at(key, index)) for index, text in enumerate(source)
            ]
            return lambda row: tuple(template(row) for template in templates)
        value = self._compile_expression(source, self._place.at(key))

        def texts(row: Row) -> tuple[str, ...]:
            result = value(row)
            parts = result if isinstance(result, list | tuple) else [result]
            if key == "answers" and any(isinstance(part, dict) for part in parts):
                raise ValueError(f"{self._place.at(key)}: expected texts or numbers, got {result!r:.100}")
            return tuple(map(str, parts))

        return texts

    def _compile_template(self, source: str, place: Place) -> Callable[[Row], str]:
        """Compile a text template into a function of a row."""
        return self._wrap_errors(self._compile(self._environment.from_string, source, place).render, place)

    def _compile_expression(self, source: str, place: Place) -> Callable[[Row], Any]:
        """Compile a single ``{{ expression }}`` into a function that returns its value for a row."""
        expression = re.fullmatch(r"\s*\{\{(.*)\}\}\s*", source, re.DOTALL)
        if not expression:
            raise ConfigError(
                "this field needs a single expression, not a text template",
                where=str(place),
                expected="one {{ expression }}",
                got=source,
            )
        compiled = self._compile(
            lambda text: self._environment.compile_expression(text, undefined_to_none=False),
            expression[1].strip(),
            place,
        )

        def evaluate(row: Row) -> Any:
            value = compiled(row)
            if isinstance(value, self._jinja.Undefined):
                str(value)  # raises, and says which column is missing
            return value

        return self._wrap_errors(evaluate, place)

    def _compile(self, compile_text: Callable[[str], Any], source: str, place: Place) -> Any:
        """Call ``compile_text`` on a template, and turn a syntax error into a ``ConfigError``."""
        try:
            return compile_text(source)
        except self._jinja.TemplateSyntaxError as error:
            raise ConfigError(
                "a template has a syntax error",
                where=f"{place}, line {error.lineno} of the text",
                got=str(error.message),
            ) from error

    def _wrap_errors(self, make: Callable[[Row], Any], place: Place) -> Callable[[Row], Any]:
        """Wrap a template function, so that its errors become a ``ValueError`` with its location."""

        def guarded(row: Row) -> Any:
            try:
                return make(row)
            except (self._jinja.TemplateError, ArithmeticError, *NOT_A_ROW) as error:
                raise ValueError(f"{place}: {error}") from error

        return guarded
