"""The evaluation of models: a recipe that has only the section ``benchmarks``, and its table."""

import sys
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Annotated, Any

import typer

from tokenmill import storage
from tokenmill.api.driving import RecipeRun, RunMode, start_run
from tokenmill.api.evaluation_results import ranked_models
from tokenmill.api.notifications import NotifyOptions
from tokenmill.api.options import (
    ControllerOption,
    DetachOption,
    DetailsOption,
    Output,
    SetOption,
    print_warning,
)
from tokenmill.api.placement import PlacementOptions, load_placed_site
from tokenmill.api.trained_rows import describe_trained_tasks
from tokenmill.api.used_weights import print_origin
from tokenmill.config.yaml_values import Override, Place, Values, parse_overrides, parse_yaml, unknown
from tokenmill.errors import ConfigError, InputError
from tokenmill.evaluation.analysis import scorecard
from tokenmill.evaluation.limits import MAX_REFUSED_SHARE
from tokenmill.evaluation.tasks.suites import DEFAULT, SUITES
from tokenmill.executors.machine_gpus import visible_gpus
from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.sender import check_endpoint
from tokenmill.inference.resolving import ResolvedModel, resolve_model
from tokenmill.inputs.model_names import hub_name
from tokenmill.inputs.other_runs import results_of
from tokenmill.inputs.run_results import ends_in_imported_tokenizer, find_tokenizer
from tokenmill.inputs.weights_origin import WeightsOrigin
from tokenmill.operations.tables import print_table, print_wrapped
from tokenmill.recipes.benchmarks_config import COMMAND, RANKING_JOB, job_name
from tokenmill.recipes.external_models import is_external
from tokenmill.recipes.upgrades import load_evaluation
from tokenmill.run_folder.originals import (
    TOKENIZER_FIX,
    find_inherited_tokenizer,
    find_run_with_tokenizer,
    has_tokenizer,
)
from tokenmill.run_folder.reading import folders_of, refuse_swept

__all__ = ["Evaluation"]

_DEVICES = ("cpu", "cuda")
_KEY_VARIABLE = "ENDPOINT_API_KEY"


def _option(name: str, text: str, metavar: str = "N") -> Any:
    return typer.Option(name, metavar=metavar, help=text, show_default=False)


@dataclass(frozen=True, kw_only=True)
class BenchmarkOptions:
    """Options that are keys of ``BenchmarksConfig``."""

    suite: Annotated[
        str,
        _option("--suite", f"Run one of the suites {', '.join(SUITES)}. The default is {DEFAULT}.", "NAME"),
    ] = ""
    tasks: Annotated[
        list[str] | None,
        _option(
            "--tasks",
            "Run these tasks: built-in or lm-eval benchmarks, files of rows as for sft, YAML files"
            " that define a task, or documents, whose perplexity is measured.",
            "A,B",
        ),
    ] = None
    judge: Annotated[
        str,
        _option(
            "--judge",
            "Judge the answers to your rows with a checker, such as number, or with a reward "
            "MODULE.FUNCTION.",
            "NAME",
        ),
    ] = ""
    prompt_column: Annotated[str, _option("--prompt-column", "Read prompts from this column.", "NAME")] = ""
    completion_column: Annotated[
        str, _option("--completion-column", "Read answers from this column.", "NAME")
    ] = ""
    columns: Annotated[str, _option("--columns", "Name other columns, as in {answer: result}.", "JSON")] = ""
    encoding: Annotated[
        str, _option("--encoding", "Read your rows in this encoding, such as cp1252.", "NAME")
    ] = ""
    sheet: Annotated[str, _option("--sheet", "Read your rows from this sheet of a workbook.", "NAME")] = ""
    skip: Annotated[
        list[str] | None, _option("--skip", "Leave out these benchmarks of the suite.", "A,B")
    ] = None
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
        bool,
        typer.Option(
            "--trained-prompt",
            help="Add the system prompt and template options of a model's training to chats without them.",
        ),
    ] = False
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
            "Choose how the sandbox isolates programs. With `confined`, a node that cannot confine "
            "them is refused.",
            "NAME",
        ),
    ] = "best"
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
        bool, typer.Option("--truncate", help="Accept a context that is too short for most prompts.")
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
        float,
        _option(
            "--max-refused-share",
            f"Let an endpoint refuse this share of the prompts. The default is {MAX_REFUSED_SHARE}.",
            "SHARE",
        ),
    ] = MAX_REFUSED_SHARE

    def section(self) -> dict[str, Any]:
        """The values of the section, without models and resources."""
        tasks, skip, lengths = (
            [word.strip() for text in texts or () for word in text.split(",") if word.strip()]
            for texts in (self.tasks, self.skip, self.lengths)
        )
        if wrong := [word for word in lengths if not word.isdecimal()]:
            raise ConfigError("not a number of tokens", where="--lengths", expected="4096,8192", got=wrong[0])
        lists = {"tasks": tasks, "skip": skip, "lengths": [int(word) for word in lengths]}
        lists["include"] = [storage.absolute(folder) for folder in self.include or ()]
        text = self.chat_template_kwargs
        variables = parse_yaml(text, "--chat-template-kwargs").mapping if text else None
        suite = self.suite or ("" if tasks else DEFAULT)
        values = asdict(self) | lists | {"suite": suite, "chat_template_kwargs": variables}
        del values["prompt_column"], values["completion_column"]
        return values | {"columns": self._merge_columns() or None}

    def _merge_columns(self) -> dict[str, Any]:
        columns = dict(parse_yaml(self.columns, "--columns").mapping) if self.columns else {}
        for usual, own in (("prompt", self.prompt_column), ("completion", self.completion_column)):
            if own and columns.setdefault(usual, own) != own:
                raise ConfigError(
                    f"two columns are named as the {usual}",
                    where=f"--{usual}-column, --columns",
                    got=f"{own} and {columns[usual]}",
                    fix="keep one of them",
                )
        return columns


@dataclass(frozen=True, kw_only=True)
class EvaluationRunOptions:
    """Options of the run that evaluates."""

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
            "Set these fields in every request to the endpoint; null drops one, as in "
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
    details: DetailsOption = False
    detach: DetachOption = False
    controller: ControllerOption = "process"


@dataclass(frozen=True, kw_only=True)
class Evaluation:
    """Scores of models; there are none yet if the run was only submitted."""

    run_dir: str
    """The folder of the run, which has the answer to every item."""
    rows: list[dict[str, Any]] = field(default_factory=list, repr=False)
    """A row for each benchmark and model: benchmark, model, metric, value, stderr and num_items."""
    page: str = ""
    """The path of the table as HTML."""
    warnings: tuple[str, ...] = ()


def score_models(
    places: Mapping[str, str],
    benchmarks: BenchmarkOptions,
    options: EvaluationRunOptions,
    placement: PlacementOptions,
    telling: NotifyOptions,
    output: Output,
) -> Evaluation:
    """Run or continue the evaluation of models, given the place of each by its name; show the scores."""
    section = benchmarks.section()
    run_dir = options.run_dir or default_run_dir(places, section)
    section |= _device(options.device, placement)
    if options.plain:
        section["engine"]["plain"] = True
    _check_endpoint_options(places, options)
    stored = {} if options.endpoint else places
    models = {name: resolve_model(place, is_dry_run=options.dry_run) for name, place in stored.items()}
    located = {name: _name_inputs(model, options.tokenizer) for name, model in models.items()}
    origins = {name: model.origin for name, model in models.items()}
    for name, origin in origins.items():
        print_origin(origin, output, label=f"weights of {name}")
    overrides = parse_overrides(options.overrides)
    if options.allow_modules:  # what one job is allowed, all are
        overrides.append(Override.from_value(f"jobs.{RANKING_JOB}.allow_modules", options.allow_modules))
    values = _served_recipe(places, section, options) if options.endpoint else _recipe(located, section)
    loaded = load_evaluation(values, overrides, run_dir)
    manner = RunMode(
        dry_run=options.dry_run, detach=options.detach, controller=options.controller, details=options.details
    )
    work = RecipeRun(recipe=loaded, run_dir=run_dir, retry_failed=True, shows_results=False)
    start_run(work, manner, placement, telling, output)
    if options.dry_run:
        return Evaluation(run_dir=run_dir)
    return _show(run_dir, origins, _warn_of_trained_rows(models, section), output)


def _warn_of_trained_rows(models: Mapping[str, ResolvedModel], section: Mapping[str, Any]) -> list[str]:
    return [
        f"{name}: {text}"
        for name, model in models.items()
        if model.run
        for text in describe_trained_tasks(model.run, section["tasks"], section["sheet"])
    ]


def name_models(models: Sequence[str]) -> dict[str, str]:
    """Name -> model as it was typed; a name is the shortest end of its path that no other has.

    >>> list(name_models(["team/small", "a/model.gguf", "b/model.gguf", "mine=runs/x"]))
    ['small', 'a/model', 'b/model', 'mine']
    """
    places: dict[str, str] = {}
    paths = [hub_name(text).rstrip("/").removesuffix(".gguf").split("/") for text in models]
    for text, parts in zip(models, paths, strict=True):
        name, equals, place = text.partition("=")
        if not equals or "/" in name or storage.exists(storage.absolute(text)):
            ends = (parts[-count:] for count in range(1, len(parts) + 1))
            unique = (end for end in ends if sum(other[-len(end) :] == end for other in paths) == 1)
            name, place = "/".join(next(unique, parts)), text
        if job_name(name) in map(job_name, places):
            raise ConfigError(
                "two models have the same name", where=text, got=name, fix="name them: NAME=MODEL"
            )
        places[name] = place
    return places


def default_run_dir(places: Mapping[str, str], section: Mapping[str, Any]) -> str:
    """Return a folder that is named after the models and the benchmarks."""
    tasks = [name.rpartition("/")[2] for name in section["tasks"]]
    words = [*places, *filter(None, [section["suite"]]), *tasks, *filter(None, [section.get("sheet")])]
    return f"runs/{'-'.join(map(job_name, words))[:200]}"


def _device(device: str, placement: PlacementOptions) -> dict[str, Any]:
    """Engine options and resources for a device."""
    if device and device not in _DEVICES:
        raise unknown("device", device, _DEVICES, "--device")
    site = load_placed_site(placement)
    if site and not (placement.site or device):
        print_warning(
            "warning: without a site, the evaluation asks SLURM for no GPU; to get one, add --device cuda"
        )
    has_gpus = bool(site.mentions_gpus if site else visible_gpus())
    if device == "cuda" and not (site or has_gpus):
        fix = "--device cpu, or a cluster: --site NAME"
        raise ConfigError("no GPU is visible on this machine", where="--device cuda", fix=fix)
    uses_gpu = device == "cuda" or (has_gpus and not device)
    return {"engine": {"device": device or "auto"}, "resources": {"gpus": int(uses_gpu)}}


def _recipe(located: Mapping[str, tuple[str, str]], section: Mapping[str, Any]) -> Values:
    """Build the recipe, given each model's name and what ``_name_inputs`` returns for it."""
    inputs, models = {}, {}
    for name, (checkpoint, own) in located.items():
        weights, words = f"model-{job_name(name)}", f"tokenizer-{job_name(name)}"
        inputs[weights] = checkpoint
        inputs |= {words: own} if own else {}
        models[name] = {"checkpoint": weights, "tokenizer": words if own else weights}
    mapping = {"name": "evaluate", "inputs": inputs, "jobs": {}, "benchmarks": {**section, "models": models}}
    return Values(mapping, Place(COMMAND))


def _check_endpoint_options(places: Mapping[str, str], options: EvaluationRunOptions) -> None:
    """Refuse the options that would have no effect, and an address that is given as a model."""
    fix = "tokenmill evaluate NAME_ON_THE_SERVER --endpoint http://HOST:PORT/v1"
    addresses = [place for place in places.values() if place.startswith(("http://", "https://"))]
    if any(address.rstrip("/").endswith("/v1") for address in addresses):
        raise ConfigError("the address of an API is given as a model", fix=fix)
    if options.api_key_file and not options.endpoint:
        raise ConfigError("a key without an endpoint", where="--api-key-file", fix=fix)
    if options.extra_body and not options.endpoint:
        raise ConfigError("fields of requests without an endpoint", where="--extra-body", fix=fix)
    if not options.endpoint:
        return
    check_endpoint(EndpointConfig(base_url=options.endpoint, model=""))  # before a record keeps a password
    for name in ("tokenizer", "device", "plain"):
        if getattr(options, name):
            raise ConfigError("the server runs a served model", where=f"--{name}", fix="leave the option out")


def _served_recipe(
    names: Mapping[str, str], section: Mapping[str, Any], options: EvaluationRunOptions
) -> Values:
    """Build the recipe, given each model's name in the table and its name on the server."""
    endpoint: dict[str, Any] = {"base_url": options.endpoint}
    if options.extra_body:
        endpoint["extra_body"] = parse_yaml(options.extra_body, "--extra-body").mapping
    mapping: dict[str, Any] = {"name": "evaluate", "inputs": {}, "jobs": {}}
    if options.api_key_file:
        endpoint["key_variable"] = _KEY_VARIABLE
        mapping["secrets"] = {_KEY_VARIABLE: storage.absolute(options.api_key_file)}
    models = {name: {"endpoint": {**endpoint, "model": served}} for name, served in names.items()}
    return Values(mapping | {"benchmarks": {**section, "models": models}}, Place(COMMAND))


def _name_inputs(model: ResolvedModel, tokenizer: str) -> tuple[str, str]:
    """Recipe inputs of a model and of its tokenizer; the latter is empty if the model brings its own."""
    if model.is_adapter:
        return model.url + model.typed_options, tokenizer
    if model.run:
        if not tokenizer and ends_in_imported_tokenizer(model.run):
            tokenizer = find_tokenizer(f"{model.run}:{model.job}")
        if not tokenizer and not has_tokenizer(find_run_with_tokenizer(model.run)):
            tokenizer = find_inherited_tokenizer(folders_of(model.run)[model.job])
        return model.result or model.url, tokenizer or _last_tokenizer(find_run_with_tokenizer(model.run))
    if not storage.list_files(model.url):
        raise InputError(
            "no model here", where=model.place, got="no such file or folder", fix="check the path"
        )
    if tokenizer or is_external(model.url) or model.state is None:
        return model.url + model.typed_options, tokenizer
    if own := find_tokenizer(model.url):
        return model.url, own
    beside = storage.join(model.url.rstrip("/").rpartition("/")[0], "tokenizer")
    if not storage.list_files(beside):
        raise InputError(
            "a checkpoint without its tokenizer", where=model.place, fix="name it: --tokenizer PATH"
        )
    return model.url, beside


def _last_tokenizer(run: str) -> str:
    """``RUN:job.tokenizer`` of the last complete job of a run that wrote one."""
    results = results_of(folders_of(storage.absolute(run)).values())
    if not (found := [result for result in results if result.endswith(".tokenizer")]):
        raise InputError(
            "the run has no tokenizer", where=run, expected="a complete job with one", fix=TOKENIZER_FIX
        )
    refuse_swept(storage.absolute(run), found[-1].partition(".")[0], "tokenizer")
    return f"{run}:{found[-1]}"


def _show(
    run_dir: str, origins: Mapping[str, WeightsOrigin], of_rows: Sequence[str], output: Output
) -> Evaluation:
    folder = folders_of(storage.absolute(run_dir))[RANKING_JOB]
    if (manifest := folder.manifest()) is None:
        print("submitted; the same command prints the table when the jobs are complete", file=sys.stderr)
        return Evaluation(run_dir=run_dir)
    results = ranked_models(run_dir)
    page = storage.join(run_dir, "scores.html")  # the job's own file has the attempt in its name
    [written] = [one["path"] for one in manifest["outputs"] if one["name"].endswith(".html")]
    storage.write_atomic(storage.absolute(page), storage.read_bytes(folder.at(written)))
    warnings = [f"{name}: {origin.warning}" for name, origin in origins.items() if origin.warning]
    warnings += [*of_rows, *scorecard.warnings_of(results, "command")]

    def text() -> None:
        has_shares = any(row.is_share for row in scorecard.rows_of(results))
        unit = ": scores in percent, with standard errors" if has_shares else ""
        print(f"\n{folder.job.config['title']}{unit}\n")
        print_table(*scorecard.table_of(results))
        print()
        for note in scorecard.describe_extremes(results):
            print_wrapped(f"note: {note}")
        for warning in warnings:
            print_wrapped(f"warning: {warning}")
        print(f"page: {page}")

    value = {"run": run_dir, "page": page, "rows": scorecard.plain(results)}
    weights = {name: origin.description for name, origin in origins.items()}
    output.show(value | {"warnings": warnings, "weights": weights}, text, quiet=page)
    rows = [
        {"benchmark": row.benchmark, "model": model, "metric": row.metric}
        | {"value": score.value, "stderr": score.stderr, "num_items": row.num_items}
        for row in scorecard.rows_of(results)
        for model, score in row.scores.items()
    ]
    return Evaluation(run_dir=run_dir, rows=rows, page=page, warnings=tuple(warnings))
