"""``tokenmill evaluate`` and its subcommands ``signal``, ``compare``, ``leaderboard`` and ``tasks``.

If the first argument is not a subcommand, it is a model to score, which ``evaluate_models`` handles. The
subcommands analyse existing results, whose PATH arguments are resolved by ``api.evaluation_results``, or list
the benchmarks.
"""

import functools
import itertools
import json
import os
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from tokenmill import storage
from tokenmill.api.evaluation_results import (
    NamedResults,
    find_model_details,
    find_ranked_models,
    list_details,
    no_model,
    piece_of,
    read_records,
    results_of,
)
from tokenmill.api.options import Output, SetOption
from tokenmill.cli.command import app, command
from tokenmill.cli.evaluate_models import evaluate_models
from tokenmill.cli.parsing.path_values import find_run
from tokenmill.config.values import Place, T, build, nearest
from tokenmill.config.yaml_values import Values, override
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis import leaderboard as boards
from tokenmill.evaluation.analysis import pairs
from tokenmill.evaluation.analysis.signal import (
    SignalConfig,
    assess_benchmarks,
    best_of,
    draw,
    table_of,
    training_of,
    trainings_of,
)
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import find_primary_metric, read_header
from tokenmill.evaluation.tasks.formulations import version_of
from tokenmill.evaluation.tasks.items import Item, Problem
from tokenmill.evaluation.tasks.manager import OTHERS, TaskManager
from tokenmill.evaluation.tasks.suites import SUITES, PromptingConfig
from tokenmill.operations.tables import print_table, print_wrapped
from tokenmill.run_folder.reporting.markup import tag
from tokenmill.run_folder.reporting.page import card, figure_grid, full_page
from tokenmill.run_folder.reporting.telemetry import Report

_MODELS = "evaluate-models"


class _EvaluateGroup(TyperGroup):
    """The ``evaluate`` group, which falls back on ``evaluate_models`` if no subcommand is given."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.default = self.commands.pop(_MODELS)

    def is_subcommand(self, word: str) -> bool:
        """Return whether the first argument is meant as a subcommand, even if it is mistyped."""
        is_path = os.path.lexists(find_run(word))
        is_typo = word.isalpha() and not is_path and bool(nearest(word, self.commands))
        return word in self.commands or is_typo

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_default = args not in ([], ["--help"], ["-h"]) and not self.is_subcommand(args[0])
        return super().parse_args(ctx, [_MODELS, *args] if is_default else args)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        if args[0] == _MODELS:
            return "", self.default, args[1:]
        return super().resolve_command(ctx, args)

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self.default.format_help(ctx, formatter)
        # Typer's own list would cut each summary off at the end of its line.
        rows = [(name, (item.help or "").partition("\n\n")[0]) for name, item in self.commands.items()]
        with formatter.section("Commands"):
            formatter.write_dl(rows)


group = typer.Typer(
    cls=_EvaluateGroup,
    no_args_is_help=True,
    rich_markup_mode=None,
    context_settings={"max_content_width": 120},
)
app.add_typer(group, name="evaluate")
subcommand = functools.partial(command, group=group)
subcommand(evaluate_models)

PageOption = Annotated[
    str, typer.Option("--output", "--page", metavar="FILE", help="Write an HTML page as well.")
]
_LINE = "─" * 60
_END_CHARACTERS = 12
"""Number of a prompt's last characters that are repeated before its continuations."""


@subcommand
def signal(
    paths: Annotated[
        list[str],
        typer.Argument(
            metavar="[DATA/SEED=]PATH...",
            help="The checkpoint scores of each training run, such as web/0=run-a, web/1=run-b or "
            "'books/0=c/*.json'.",
        ),
    ],
    page: PageOption = "",
    every: Annotated[
        bool, typer.Option("--all", help="Show every metric, not only the best of each benchmark.")
    ] = False,
    changes: SetOption = None,
    *,
    output: Output,
) -> None:
    """Show which benchmarks are reliable at this scale, across training steps, seeds and data sets."""
    config = _config(SignalConfig, changes)
    runs_by_data_set = trainings_of(
        (*_name_data_set_and_seed(model), model.result) for model in results_of(paths)
    )
    rows = assess_benchmarks(runs_by_data_set, config)
    shown_rows = rows if every else best_of(rows)
    trusted = sorted({row["task"] for row in rows if not row["problems"]})
    if page:
        report = Report()
        draw(rows, runs_by_data_set, report)
        num_runs = sum(map(len, runs_by_data_set.values()))
        subtitle = f"{len(runs_by_data_set)} data sets, {num_runs} training runs"
        _write_page(page, "Signal of benchmarks", subtitle, report)

    def text() -> None:
        _print(*table_of(shown_rows))
        names = {row["task"] for row in shown_rows}
        print(f"\ntrusted: {', '.join(name for name in trusted if name in names) or 'none'}")
        if page:
            print(page)

    output.show({"trusted": trusted, "rows": rows}, text, quiet="\n".join(trusted))


def _name_data_set_and_seed(model: NamedResults) -> tuple[str, str]:
    """Return a result's data set and seed, from ``DATA/SEED=PATH`` or the job and model names."""
    if not model.name:
        job = re.sub(r"-(\d+)$", r"/\1", model.job)
        return training_of(f"{job}/{model.result['model']['name']}".lstrip("/"))
    data_set, slash, seed = model.name.rpartition("/")
    return (data_set, seed) if slash else (model.name, "0")


@subcommand
def compare(
    first: Annotated[
        str,
        typer.Argument(
            metavar="PATH",
            help="The first model: an evaluation run, RUN/NAME for one of its models, or files of per-item "
            "details.",
        ),
    ],
    second: Annotated[
        str,
        typer.Argument(
            metavar="[PATH]",
            help="The second model, given in the same way and scored on the same items. Without it, each "
            "model of the first PATH is compared with that run's first model.",
        ),
    ] = "",
    changes: SetOption = None,
    *,
    output: Output,
) -> None:
    """Compare two models item by item: how much better the second is, and with what confidence."""
    config = _config(pairs.PairsConfig, changes)
    if second:
        models = [find_model_details(first), find_model_details(second)]
    else:
        models = list(list_details(first).items())
    if len(models) < 2:
        fix = f"pass a second model: tokenmill evaluate compare {shlex.quote(first)} OTHER_RUN"
        raise ConfigError("there is only one model to compare", where=first, got=models[0][0], fix=fix)
    (baseline, baseline_urls), *other_models = models
    header = read_header(baseline_urls[0])
    baseline_records = read_records(baseline_urls)
    comparisons = [
        {"first_model": baseline, "second_model": name}
        | _compare_records(baseline_records, read_records(urls), header, config)
        for name, urls in other_models
    ]

    def text() -> None:
        for index, comparison in enumerate(comparisons):
            names = (first, second) if second else (baseline, comparison["second_model"])
            if index:
                print()
            _print_comparison(comparison, *names)

    value = comparisons[0] if len(comparisons) == 1 else {"comparisons": comparisons}
    changed = (f"{item['task']} {item['id']}" for comparison in comparisons for item in comparison["changed"])
    output.show(value, text, quiet="\n".join(dict.fromkeys(changed)))


def _compare_records(
    first: Sequence[Record], second: Sequence[Record], header: Record, config: pairs.PairsConfig
) -> dict[str, Any]:
    """Return the differences of two models, the items that changed, and the number of unpaired items."""
    paired, num_unpaired = pairs.pair(first, second, any_prompt=config.any_prompt)
    rows: list[dict[str, Any]] = []
    changed: list[Record] = []
    for name, items in paired.items():
        metric = find_primary_metric(header, name)
        rows += pairs.compare_pairs(name, items, config.confidence, primary_metric=metric)
        changed += pairs.changed_items(items, config.normalisation)
    return {"rows": rows, "changed": changed, "items_of_one": num_unpaired}


def _print_comparison(comparison: Mapping[str, Any], first: str, second: str) -> None:
    print(f"first: {first}\nsecond: {second}\n")
    _print(*pairs.table_of(comparison["rows"]))
    counts = Counter(item["right"] for item in comparison["changed"])
    print(
        f"\ncorrect for only one model: {counts['first']} items for the first, "
        f"{counts['second']} for the second"
    )
    if comparison["items_of_one"]:
        print(f"skipped, since only one model was scored on them: {comparison['items_of_one']} items")


@subcommand
def leaderboard(
    paths: Annotated[
        list[str], typer.Argument(metavar="[NAME=]PATH...", help="Evaluation runs, or files of results.")
    ],
    page: PageOption = "",
    changes: SetOption = None,
    *,
    output: Output,
) -> None:
    """Rank models by their scores.

    Models without a significant difference share a rank.
    """
    config = _config(boards.LeaderboardConfig, changes)
    models = _collect_model_results(paths)
    board = boards.board_of(models, config)
    shared_benchmarks = set.intersection(*(set(entry.scores) for entry in board))
    if page:
        storage.write_atomic(storage.absolute(page), boards.page(board, config, models).encode())

    def text() -> None:
        _print(*boards.table_of(board))
        if any(entry.scores.keys() != shared_benchmarks for entry in board):
            names = ", ".join(sorted(shared_benchmarks))
            print(f"\nthe mean covers the benchmarks that all models have: {names}")
        if page:
            print(page)

    output.show(boards.plain(board), text, quiet="\n".join(entry.name for entry in board))


def _collect_model_results(paths: Sequence[str]) -> dict[str, Mapping[str, Any]]:
    """Return the results of each model by name. Duplicate names are prefixed with their run or job.

    Raises:
        ConfigError: two models still have the same name.
        InputError: there are no results.
    """
    entries: list[tuple[str, str, Mapping[str, Any]]] = []  # prefix, model name and results
    for path in paths:
        prefix = path.rstrip("/").rsplit("/", 1)[-1]
        if ranked := find_ranked_models(path):
            entries += [(prefix, model, result) for model, result in ranked.items()]
            continue
        results = list(results_of([path], may_lack=len(paths) > 1))
        for named in results:
            recorded_name = boards.model_of(named.result)
            if not named.name:
                model = recorded_name
            elif len(results) == 1:
                model = named.name
            else:  # one NAME=PATH covers several models
                model = f"{named.name} {recorded_name}"
            entries.append((f"{prefix}/{named.job}".rstrip("/"), model, named.result))
    if not entries:
        raise no_model(" ".join(paths), "", ())
    counts = Counter(model for _, model, _ in entries)
    models: dict[str, Mapping[str, Any]] = {}
    for prefix, model, result in entries:
        name = model if counts[model] == 1 else f"{prefix}/{model}"
        if name in models:
            raise ConfigError(
                "two models have the same name", where="leaderboard", got=name, fix="name them: NAME=PATH"
            )
        models[name] = result
    return models


@dataclass(frozen=True, kw_only=True)
class TaskPromptOptions:
    """The options of ``evaluate tasks`` that control how benchmark prompts are built."""

    suite: Annotated[str, typer.Option("--suite", metavar="NAME", help="Use this suite's prompts.")] = ""
    shots: Annotated[
        str,
        typer.Option(
            "--shots",
            metavar="N|FILE",
            help="Use N few-shot examples, or take them from FILE as with --shots-file.",
        ),
    ] = ""
    shots_file: Annotated[
        str, typer.Option("--shots-file", metavar="FILE", help="Take the few-shot examples from this file.")
    ] = ""
    definitions: Annotated[
        list[str] | None,
        typer.Option(
            "--task-file",
            "--task",
            metavar="FILE",
            help="Read a custom task from this file. You can repeat this option.",
        ),
    ] = None
    changes: SetOption = None

    def asker(self, name: str) -> TaskManager:
        """Return the prompt builder for the named benchmark, or for all benchmarks if ``name`` is empty.

        Raises:
            ConfigError: there is no such benchmark or suite, or a definition is wrong.
        """
        shots_is_count = self.shots.isdecimal() and not os.path.lexists(self.shots)
        changes = [f"num_shots={self.shots}"] if shots_is_count else []
        changes += self.changes or ()
        files = [self.shots_file] if shots_is_count else [self.shots_file, self.shots]
        prompting_configs = {name or OTHERS: _config(PromptingConfig, changes)} if changes else {}
        definitions = [piece_of(path) for path in self.definitions or ()]
        shots = [piece_of(file) for file in files if file]
        return TaskManager(self.suite, {"*": name} if name else {}, prompting_configs, definitions, shots)


@subcommand
def tasks(
    name: Annotated[str, typer.Argument(metavar="[NAME]", help="Show only this benchmark.")] = "",
    row: Annotated[
        str, typer.Option("--row", metavar="FILE", help="Print the prompt of a row of this file.")
    ] = "",
    number: Annotated[
        int, typer.Option("--offset", "--number", metavar="N", min=0, help="Skip the first N rows of --row.")
    ] = 0,
    *,
    asking: TaskPromptOptions,
    output: Output,
) -> None:
    """List the benchmarks and suites, or print a prompt exactly as a model sees it.

    To print a prompt, give --row FILE. `--shots 5` and `--set formulation=letters` change the prompt.
    """
    manager = asking.asker(name)
    if row:
        item = next(itertools.islice(manager.read(piece_of(row)), number, None), None)
        if item is None:
            raise InputError("the file has no such row", where=row, got=f"--offset {number}")
        value = asdict(item) | {"prompt": item.prefix + item.query}
        output.show(value, lambda: _print_item(item), quiet=item.prefix + item.query)
        return
    rows = [
        _describe(manager, benchmark)
        for benchmark in sorted(manager.benchmarks)
        if not name or benchmark == name
    ]

    def text() -> None:
        _print(["benchmark", *list(rows[0])[1:]], [list(benchmark.values()) for benchmark in rows])
        if not name:
            print("\nsuites")
            for suite in SUITES.values():
                chat_mark = " (chat)" if suite.as_chat else ""
                print(f"{suite.name}{chat_mark}: {suite.question}")
                print_wrapped(", ".join([*suite.asks, *suite.harness]), indent="  ")

    output.show(rows, text, quiet="\n".join(benchmark["name"] for benchmark in rows))


def _describe(manager: TaskManager, name: str) -> dict[str, Any]:
    """Return the table row that describes a benchmark and its settings in the suite."""
    benchmark = manager.benchmarks[name]
    prompting = manager.options_of(name)
    return {
        "name": name,
        "asked as": prompting.formulation,
        "shots": prompting.num_shots,
        "prompts": version_of(benchmark, prompting.formulation),
        "counts": manager.metric_of(name),
        "licence": benchmark.licence,
        "source": benchmark.source,
    }


def _print_item(item: Item | Problem) -> None:
    """Print an item's prompt, then its continuations in quotes, because their spaces matter."""
    prompt = item.prefix + item.query
    print(f"{item.task}, item {item.id}, prompt version {item.prompt_version}, {len(prompt):,} characters")
    print(_LINE, prompt, _LINE, sep="\n")
    print(f"after {_quote(prompt[-_END_CHARACTERS:])}", end=" ")
    if isinstance(item, Problem):
        print(f"the model generates at most {item.max_new_tokens} tokens, judged as {item.judge}")
        print("  ends at", ", ".join(map(_quote, item.stops)) or "the end of the document")
        print("  right  ", ", ".join(map(_quote, item.answers)))
        return
    print("these continuations are scored")
    for index, choice in enumerate(item.choices):
        print("  right" if index in (item.gold, *item.also_right) else "       ", _quote(choice))
    if item.bare_query is not None:
        print(f"  each is also scored after the unconditional prompt {_quote(item.bare_query)}")
    if item.common_end:
        print(f"  their common ending {_quote(item.common_end)} is scored alone, after each choice's opening")


def _quote(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _config(cls: type[T], changes: Sequence[str] | None) -> T:
    """Return a config with its default values and the ``--set`` overrides applied."""
    values = override(Values({}, Place("settings", ())), changes or [])
    return build(cls, values.mapping, values.place)


def _print(columns: Sequence[str], rows: Iterable[Sequence[Any]]) -> None:
    print_table(columns, [["–" if cell is None else str(cell) for cell in row] for row in rows])


def _write_page(path: str, title: str, subtitle: str, report: Report) -> None:
    header = tag("header", tag("p.kicker", "tokenmill"), tag("h1", title))
    html = full_page(title, [header, card(subtitle, figure_grid(report.figures))])
    storage.write_atomic(storage.absolute(path), html.encode())
