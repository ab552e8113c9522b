"""The options of the command ``tokenmill evaluate`` and of the function ``tokenmill.evaluate``.

Each field is a flag of the command, and most are also keywords of the function. ``evaluation_run`` turns the
options into a recipe.
"""

from dataclasses import asdict, dataclass
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.driving import KeepOption, NewInputsOption
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    DetailsOption,
    SetOption,
)
from tokenmill.config.yaml_values import parse_yaml
from tokenmill.errors import ConfigError
from tokenmill.evaluation.limits import MAX_REFUSED_SHARE
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES


def _option(name: str, text: str, metavar: str = "N") -> Any:
    return typer.Option(name, metavar=metavar, help=text, show_default=False)


def _split_commas(texts: list[str] | None) -> list[str]:
    """Return the values of a repeatable flag, each of which may be a comma-separated list."""
    return [word.strip() for text in texts or () for word in text.split(",") if word.strip()]


@dataclass(frozen=True, kw_only=True)
class BenchmarkOptions:
    """Options that say what is evaluated. They become the recipe's section ``benchmarks``."""

    suite: Annotated[
        str,
        _option("--suite", f"Run one of the suites {', '.join(SUITES)}. The default is {DEFAULT}.", "NAME"),
    ] = ""
    tasks: Annotated[
        list[str] | None,
        _option(
            "--tasks",
            "Run these tasks: built-in or lm-eval benchmarks, files of rows as for sft, YAML files"
            " that define a task (also lm-eval's), or documents, whose perplexity is measured.",
            "A,B",
        ),
    ] = None
    judge: Annotated[
        str,
        _option(
            "--judge",
            "Judge the answers to your rows with a checker, such as number, or with your function, "
            "MODULE.FUNCTION or FILE.py:FUNCTION.",
            "NAME",
        ),
    ] = ""
    choose_labels: Annotated[
        bool,
        typer.Option(
            "--choose-labels",
            help="Classify your rows by the likelihood of each label in their file, instead of generating "
            "answers. --output-items then has the probabilities.",
        ),
    ] = False
    prompt_column: Annotated[
        str,
        _option(
            "--prompt-column",
            "Read prompts from this column. The default is the one used in training.",
            "NAME",
        ),
    ] = ""
    completion_column: Annotated[
        str,
        _option(
            "--completion-column",
            "Read answers from this column. The default is the one used in training.",
            "NAME",
        ),
    ] = ""
    columns: Annotated[
        str, _option("--columns", "Map the expected column names to yours, as in {answer: result}.", "JSON")
    ] = ""
    encoding: Annotated[
        str, _option("--encoding", "Read your rows in this encoding, such as cp1252.", "NAME")
    ] = ""
    sheet: Annotated[str, _option("--sheet", "Read your rows from this sheet of a workbook.", "NAME")] = ""
    skip: Annotated[list[str] | None, _option("--skip", "Skip these benchmarks of the suite.", "A,B")] = None
    limit: Annotated[int, _option("--limit", "Score only the first N items of each benchmark.")] = 0
    shots: Annotated[int | None, _option("--shots", "Put N few-shot examples into every prompt.")] = None
    chat: Annotated[
        bool | None,
        typer.Option("--chat/--no-chat", help="Apply the chat template. By default the suite decides."),
    ] = None
    chat_template_kwargs: Annotated[
        str,
        _option(
            "--chat-template-kwargs",
            'Pass options to the chat template, such as {"enable_thinking": false}.',
            "JSON",
        ),
    ] = ""
    trained_prompt: Annotated[
        bool | None,
        typer.Option(
            "--trained-prompt/--no-trained-prompt",
            help="Add the system prompt and template options that a model was trained with to every chat "
            "that lacks them, or to no chat. By default your own rows get them, and published benchmarks "
            "do not.",
        ),
    ] = None
    system: Annotated[
        str | None,
        _option("--system", "Use this system prompt, with all models, for your rows that have none.", "TEXT"),
    ] = None
    max_new_tokens: Annotated[
        int, _option("--max-new-tokens", "Generate at most N tokens per answer, including its reasoning.")
    ] = 0
    samples: Annotated[
        int, _option("--samples", "Sample N answers per problem, and report their mean score and pass@N.")
    ] = 0
    temperature: Annotated[
        float | None,
        _option("--temperature", "Sample at this temperature. With --samples, the default is 0.6.", "T"),
    ] = None
    allow_code: Annotated[
        bool, typer.Option("--allow-code", help="Run generated programs, in the sandbox.")
    ] = False
    isolation: Annotated[
        str,
        _option(
            "--isolation",
            "Choose how the sandbox isolates programs. By default, the evaluation fails on a node "
            "that cannot confine them.",
            "NAME",
        ),
    ] = "confined"
    lengths: Annotated[
        list[str] | None, _option("--lengths", "Run RULER at these context lengths.", "N,N")
    ] = None
    context: Annotated[
        int,
        _option(
            "--context", "Use this context length. The default is the length that the model was trained with."
        ),
    ] = 0
    truncate: Annotated[
        bool,
        typer.Option("--truncate", help="Truncate prompts and continue, however many exceed the context."),
    ] = False
    include: Annotated[
        list[str] | None, _option("--include", "Add the lm-evaluation-harness tasks in this folder.", "DIR")
    ] = None
    shards: Annotated[
        int,
        _option(
            "--shards",
            "Split each model's work into N shards that can run in parallel. The default is at most 8.",
        ),
    ] = 0
    max_refused_share: Annotated[
        float | None,
        _option(
            "--max-refused-share",
            f"Let an endpoint refuse this share of the prompts. The default is {MAX_REFUSED_SHARE}.",
            "SHARE",
        ),
    ] = None

    def section(self) -> dict[str, Any]:
        """Return the recipe's section ``benchmarks``, without its models and resources."""
        tasks = _split_commas(self.tasks)
        skip = _split_commas(self.skip)
        lengths = _split_commas(self.lengths)
        if invalid_lengths := [word for word in lengths if not word.isdecimal()]:
            raise ConfigError(
                "a context length is not a number of tokens",
                where="--lengths",
                expected="4096,8192",
                got=invalid_lengths[0],
            )
        lists = {"tasks": tasks, "skip": skip, "lengths": [int(word) for word in lengths]}
        lists["include"] = [storage.absolute(folder) for folder in self.include or ()]
        kwargs_text = self.chat_template_kwargs
        template_kwargs = parse_yaml(kwargs_text, "--chat-template-kwargs").mapping if kwargs_text else None
        suite = self.suite or ("" if tasks else DEFAULT)
        values = asdict(self) | lists | {"suite": suite, "chat_template_kwargs": template_kwargs}
        del values["prompt_column"], values["completion_column"]
        return values | {"columns": self._merge_columns() or None}

    def _merge_columns(self) -> dict[str, Any]:
        """Combine ``--columns`` with ``--prompt-column`` and ``--completion-column`` into one mapping."""
        columns = dict(parse_yaml(self.columns, "--columns").mapping) if self.columns else {}
        for standard_name, user_name in (
            ("prompt", self.prompt_column),
            ("completion", self.completion_column),
        ):
            if user_name and columns.setdefault(standard_name, user_name) != user_name:
                raise ConfigError(
                    f"two different columns were specified as the {standard_name} column",
                    where=f"--{standard_name}-column, --columns",
                    got=f"{user_name} and {columns[standard_name]}",
                    fix="keep one of them",
                )
        return columns


@dataclass(frozen=True, kw_only=True)
class EvaluationRunOptions:
    """Options that say how and where an evaluation runs, and which files it writes."""

    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            help="Score each checkpoint of the named runs until their training ends. A checkpoint is not "
            "deleted before it is scored.",
        ),
    ] = False
    answers: Annotated[
        list[str] | None,
        _option(
            "--answers",
            "Score the stored answers in this column of your rows, without a model. It can be repeated.",
            "[NAME=]COLUMN",
        ),
    ] = None
    output_items: Annotated[
        str,
        _option(
            "--output-items",
            "Also write each item with every model's answer and score to a table, such as a .csv, "
            ".xlsx, .parquet or .jsonl file.",
            "FILE",
        ),
    ] = ""
    clean_scores: Annotated[
        bool,
        typer.Option(
            "--clean-scores",
            help="Search the data that each model was trained on for the items (contamination), and also "
            "score the model on its unseen items.",
        ),
    ] = False
    endpoint: Annotated[
        str,
        _option(
            "--endpoint", "Score models through this OpenAI-compatible API, such as http://HOST/v1.", "URL"
        ),
    ] = ""
    api_key_file: Annotated[
        str, _option("--api-key-file", "Read the endpoint's API key from this file.", "FILE")
    ] = ""
    extra_body: Annotated[
        str,
        _option(
            "--extra-body",
            "Set these fields in every request to the endpoint. null removes a field, as in "
            "'{reasoning_effort: low, seed: null}'.",
            "YAML",
        ),
    ] = ""
    tokenizer: Annotated[str, _option("--tokenizer", "Use this tokenizer for the checkpoints.", "PATH")] = ""
    device: Annotated[
        str,
        _option(
            "--device",
            "Run on cpu or cuda. The default is cuda if this machine or the site has GPUs.",
            "NAME",
        ),
    ] = ""
    plain: Annotated[
        bool, typer.Option("--plain", help="Use only the standard operators of torch, and no CUDA graphs.")
    ] = False
    run_dir: Annotated[
        str, _option("--run-dir", "Write the results to this folder. The default is runs/MODEL-SUITE.", "DIR")
    ] = ""
    allow_modules: Annotated[
        list[str] | None,
        _option("--allow-module", "Import this module if a checkpoint names a custom layer in it.", "MODULE"),
    ] = None
    overrides: SetOption = None
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Fetch benchmarks but no weights, show the plan and stop.")
    ] = False
    keep_old_inputs: KeepOption = False
    use_new_inputs: NewInputsOption = False
    details: DetailsOption = False
    detach: DetachOption = False
    controller: ControllerOption = "process"
