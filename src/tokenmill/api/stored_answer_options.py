"""The option ``--answers`` of an evaluation, which scores answers that are stored in a column.

Such a column takes the place of a model. ``evaluation_run`` calls this module to parse and check the option.
"""

from collections.abc import Collection, Sequence
from dataclasses import fields

from tokenmill.api.evaluation_options import BenchmarkOptions, EvaluationRunOptions
from tokenmill.errors import ConfigError
from tokenmill.recipes.benchmarks_config import job_name

_OPTIONS_OF_MODELS = (
    "samples",
    "temperature",
    "max_new_tokens",
    "system",
    "trained_prompt",
    "chat_template_kwargs",
    "context",
    "truncate",
    "endpoint",
    "tokenizer",
    "plain",
)


def name_answers(texts: Sequence[str], models: Collection[str] = ()) -> dict[str, str]:
    """Parse ``[NAME=]COLUMN`` arguments into a mapping from name to column.

    The names must differ from each other and from those of ``models``.

    >>> name_answers(["gpt=reply", "claude"])
    {'gpt': 'reply', 'claude': 'claude'}
    """
    columns: dict[str, str] = {}
    for text in texts:
        name, has_name, column = text.partition("=")
        column = column if has_name else text
        if not name or not column:
            raise ConfigError(
                "a name or a column is empty", where="--answers", expected="NAME=COLUMN", got=text
            )
        if job_name(name) in map(job_name, [*models, *columns]):
            fix = "choose unique names: --answers NAME=COLUMN"
            raise ConfigError(
                "two models or columns have the same name", where="--answers", got=name, fix=fix
            )
        columns[name] = column
    return columns


def check_without_models(benchmarks: BenchmarkOptions, options: EvaluationRunOptions) -> None:
    """Check an evaluation without a model: it needs stored answers, and no option that only a model uses."""
    if not options.answers:
        raise ConfigError(
            "no model was passed",
            expected="at least one model, or stored answers",
            fix="tokenmill evaluate MODEL --tasks TASK, or tokenmill evaluate --tasks FILE --answers COLUMN",
        )
    for group in (benchmarks, options):
        for field in fields(group):
            if field.name in _OPTIONS_OF_MODELS and getattr(group, field.name) != field.default:
                raise ConfigError(
                    "an option for running a model has no effect on stored answers",
                    where=f"--{field.name.replace('_', '-')}",
                    fix="remove the option, or pass a model too",
                )
