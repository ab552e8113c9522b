"""Have lm-eval write the requests of its tasks to a cached folder, on the submitting machine.

``recipes.benchmarks`` calls ``write_requests`` before the jobs start, so that the jobs need no network.
lm-eval's own ``simple_evaluate`` fetches the data sets, samples the few-shot examples and builds the
requests, with its default seeds. It is interrupted when it first calls the model.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import json
import logging
import re
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tokenmill import storage
from tokenmill.base.installer import install_hint
from tokenmill.errors import ConfigError, InputError, MissingExtraError, TokenmillError
from tokenmill.evaluation.grading.sandbox import Sandbox
from tokenmill.evaluation.harness import folder
from tokenmill.evaluation.harness.catalog import (
    PREFIX,
    check_names,
    harness_cache,
    harness_version,
    lm_eval,
    task_manager,
)
from tokenmill.evaluation.harness.config import HarnessConfig
from tokenmill.evaluation.harness.execution import confine, sandboxed_code_eval
from tokenmill.evaluation.harness.folder import GENERATE, HarnessItem
from tokenmill.evaluation.harness.stored import files_of, store_group, store_task
from tokenmill.evaluation.harness.task_files import describe_task_file
from tokenmill.evaluation.harness.verdicts import bare_model, score_answers
from tokenmill.tokens.special import TOKENIZER_NAME
from tokenmill.tokens.tokenizer import Tokenizer
from tokenmill.tokens.usual_sizes import BYTES_PER_TOKEN

_log = logging.getLogger("tokenmill.harness")
_SAMPLING = ("temperature", "top_k", "top_p")
_DOWNLOADS_METRIC = re.compile(r"^\s*(import|from) evaluate\b", re.MULTILINE)
_NETWORK_LIBRARIES = ("datasets", "huggingface_hub", "requests", "httpx", "httpx2")
_DECODE_COST = 4
"""Number of prompt tokens that are assumed to cost as much as one generated token."""


def write_requests(
    config: HarnessConfig, tokenizer: Tokenizer | None = None, *, context_tokens: int = 0
) -> str:
    """Write the requests of the configured tasks, and return their folder.

    A later call with the same options finds the cached folder, and needs no network.

    Args:
        config: the tasks and their options.
        tokenizer: used by tasks that generate items of a given length, such as RULER.
        context_tokens: context length of the model. 0 skips the check of the lengths.

    Raises:
        ConfigError: a task is unknown, needs a longer context or images, or runs code without permission.
        InputError: a data set cannot be fetched.
        MissingExtraError: lm-eval, or a package that a task imports, is not installed.
    """
    config = dataclasses.replace(
        config, tasks=tuple(dict.fromkeys(name.removeprefix(PREFIX) for name in config.tasks))
    )
    _check_lengths(config.lengths, context_tokens)
    # Most requests suit every model. Those that a task generated with the tokenizer are cached per tokenizer.
    shared_folder = harness_cache() / f"requests-{_compute_cache_key(config)}"
    tokenizer_folder = shared_folder.with_name(
        f"{shared_folder.name}-{tokenizer.sha256[:16] if tokenizer else 'none'}"
    )
    target = next((path for path in (shared_folder, tokenizer_folder) if path.exists()), None)
    if target is None:
        check_names([*config.tasks, *config.shots.keys() - {"*"}], config.include)
        shared_folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=shared_folder.parent) as work:
            is_generated = _write_folder(config, tokenizer, Path(work))
            target = tokenizer_folder if is_generated else shared_folder
            _publish(Path(work) / "requests", target)
    # These checks also apply to a cached folder, since the permission and the model may have changed.
    manifest = storage.read_json(str(target / folder.MANIFEST))
    if any(task["runs_code"] for task in manifest["tasks"].values()):
        Sandbox(config.sandbox).check_allowed()
    _check_lengths(manifest["lengths"], context_tokens)
    return str(target)


def _check_lengths(lengths: Sequence[int], context_tokens: int) -> None:
    """Raise ``ConfigError`` if a length exceeds the model's context. A context of 0 skips the check."""
    if 0 < context_tokens < max(lengths, default=0):
        raise ConfigError(
            "the model's context is too short for a task",
            where="lengths",
            expected=f"at most {context_tokens} tokens",
            got=str(max(lengths)),
            fix="choose shorter lengths, or a model with a longer context",
        )


def _compute_cache_key(config: HarnessConfig) -> str:
    """Return a digest of everything that determines the requests, except for the tokenizer."""
    files: list[Any] = [
        (str(path.resolve()), storage.sha256_of(str(path)))
        for name in config.include
        for path in sorted(Path(name).rglob("*"))
        if path.is_file() and "__pycache__" not in path.parts
    ]
    files += [describe_task_file(Path(name).resolve()) for name in config.include if Path(name).is_file()]
    parts = [folder.VERSION, harness_version(), _options_as_dict(config), files]
    return hashlib.sha256(storage.dump_json(parts)).hexdigest()[:16]


def _options_as_dict(config: HarnessConfig) -> dict[str, Any]:
    """Return the config as a dictionary, without ``sandbox`` and ``include``."""
    return {
        key: value for key, value in dataclasses.asdict(config).items() if key not in ("sandbox", "include")
    }


def _publish(written: Path, target: Path) -> None:
    """Move a finished folder of requests to its place in the cache."""
    try:
        written.rename(target)
    except OSError:
        if not target.exists():  # otherwise another command has just written the same folder
            raise


def _write_folder(config: HarnessConfig, tokenizer: Tokenizer | None, work: Path) -> bool:
    """Write the folder ``requests`` inside ``work``.

    Returns True if a task generated its own items, which may then depend on the tokenizer.
    """
    out = work / "requests"
    out.mkdir()
    metadata: dict[str, Any] = {"max_seq_lengths": list(config.lengths)} if config.lengths else {}
    if tokenizer is not None:
        metadata["tokenizer"] = _write_tokenizer(tokenizer, work / "tokenizer")
    with _blame_task_files(config), _translate_load_errors(config), sandboxed_code_eval(config.sandbox):
        loaded = _build_requests(config, metadata)
        with (out / folder.REQUESTS).open("wb") as requests, (out / folder.ROWS).open("wb") as rows:
            tasks = {
                name: _write_task(task, config, requests, rows) for name, task in loaded["tasks"].items()
            }
    _copy_punkt(tasks, out)
    generating_tasks = [task for task in loaded["tasks"].values() if task.config.custom_dataset]
    manifest = {
        "version": folder.VERSION,
        "harness_version": harness_version(),
        "options": _options_as_dict(config),
        "tasks": tasks,
        "groups": {name: store_group(group) for name, group in loaded["groups"].items()},
        "lengths": sorted(
            {_read_context_length(instance.doc) for task in generating_tasks for instance in task.instances}
            - {0}
        ),
    }
    (out / folder.MANIFEST).write_text(json.dumps(manifest, indent=1, default=str))
    return bool(generating_tasks)


def _read_context_length(row: Mapping[str, Any]) -> int:
    """Return the context length for which a RULER row was generated, or 0 for other rows."""
    return int(row.get("max_length", 0))


def _write_tokenizer(tokenizer: Tokenizer, path: Path) -> str:
    """Write the tokenizer's files to the new folder ``path``, for lm-eval to load. Returns the path."""
    path.mkdir()
    for name, data in {TOKENIZER_NAME: tokenizer.data, **tokenizer.companions()}.items():
        (path / name).write_bytes(data)
    return str(path)


@contextlib.contextmanager
def _blame_task_files(config: HarnessConfig) -> Iterator[None]:
    """Report unexpected errors as faults of the user's task files, if the config includes any."""
    try:
        yield
    except Exception as error:  # a task's templates and functions may raise anything
        if isinstance(error, TokenmillError) or not config.include:
            raise
        raise ConfigError(
            "lm-eval cannot build a task",
            where=", ".join(config.include),
            got=f"{type(error).__name__}: {error}",
            fix="correct the task's file; --debug shows where lm-eval failed",
        ) from error


@contextlib.contextmanager
def _translate_load_errors(config: HarnessConfig) -> Iterator[None]:
    """Convert errors about missing packages and unreachable data sets to tokenmill's errors."""
    where = f"lm-eval: {', '.join(config.tasks)}"
    try:
        yield
    except (ImportError, AssertionError) as error:  # tasks assert the versions of packages
        if "No tokenizer" in str(error):
            raise ConfigError(
                "a task needs a tokenizer to generate its items, but none is set", where=where
            ) from error
        if not isinstance(error, ImportError) and "install" not in str(error):
            raise
        fix = install_hint("antlr4-python3-runtime==4.11.*") if "antlr4" in str(error) else "install it"
        raise MissingExtraError(
            "a task needs a package that is not installed", where=where, got=str(error), fix=fix
        ) from error
    except Exception as error:
        library = type(error).__module__.partition(".")[0]
        if not isinstance(error, ConnectionError | FileNotFoundError) and library not in _NETWORK_LIBRARIES:
            raise
        if isinstance(error, FileNotFoundError) and "Unable to find '/" in str(error):  # as datasets says it
            fix = "correct the task's data_files; paths are relative to the working directory"
            raise InputError("a task's data file is missing", where=where, got=str(error), fix=fix) from error
        is_gated = "gated" in str(error).lower()
        raise InputError(
            "a data set is gated" if is_gated else "a data set cannot be fetched",
            where=where,
            got=str(error),
            fix="accept its terms on the Hub, then run hf auth login or set HF_TOKEN"
            if is_gated
            else "submit once from a machine that has network access and shares this cache",
        ) from error


class _RequestsBuiltError(Exception):
    """Raised to interrupt ``simple_evaluate`` once all requests are built."""


def _build_requests(config: HarnessConfig, metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Have lm-eval load the tasks and build their requests. Returns its loaded ``tasks`` and ``groups``."""
    manager = task_manager(config.include, metadata)
    loaded = dict[str, Any]()
    load = manager.load

    def load_and_adjust(names: list[str]) -> dict[str, Any]:
        loaded.update(_load_without_duplicates(load, names))
        for name, task in loaded["tasks"].items():
            _adjust_task(
                task, config, _select_shots(name, config.shots, loaded["groups"], manager.task_index)
            )
        return loaded

    def stop(_: Any) -> list[Any]:
        raise _RequestsBuiltError

    # simple_evaluate loads the tasks itself, so the config's options are applied from inside its load call.
    manager.load = load_and_adjust
    with contextlib.suppress(_RequestsBuiltError):
        lm_eval("evaluator").simple_evaluate(
            model=bare_model(stop),
            tasks=list(config.tasks),
            limit=config.limit or None,
            apply_chat_template=config.as_chat,
            task_manager=manager,
            torch_random_seed=None,  # it would import torch
            confirm_run_unsafe_code=True,
        )
    return loaded


def _load_without_duplicates(load: Any, names: list[str]) -> Any:
    """Load tasks with lm-eval, and raise ``ConfigError`` if one is included twice."""
    try:
        return load(names)
    except ValueError as error:
        if "Duplicate task" not in str(error):
            raise
        raise ConfigError(
            "an lm-eval task is included twice", got=str(error), fix="remove one of the names"
        ) from error


def _select_shots(
    name: str, shots: Mapping[str, int], groups: Mapping[str, Any], index: Mapping[str, Any]
) -> Mapping[str, int]:
    """Return the one entry of ``shots`` that applies to a task, or an empty mapping.

    The task's own name wins over a group or a tag, and these win over ``*``.
    """
    parent_groups = [key for key, group in groups.items() if name in store_group(group)["members"]]
    tags = sorted(index[name].tags) if name in index else []
    for key in (name, *reversed(parent_groups), *tags, "*"):
        if key in shots:
            return {key: shots[key]}
    return {}


def _adjust_task(task: Any, config: HarnessConfig, shots: Mapping[str, int]) -> None:
    """Apply the config's options to a loaded task. Raises ``ConfigError`` if the task cannot be run."""
    if getattr(task, "MULTIMODAL", False):
        raise ConfigError(
            "a task needs images or audio, which are not supported",
            where=task.task_name,
            fix="remove the task",
        )
    confine(task, config.sandbox)
    for key, count in shots.items():
        if task.config.num_fewshot != 0:
            task.set_config("num_fewshot", count)
        elif count and key != "*":  # lm-eval also leaves such a task at zero shots
            _log.warning("%s takes no few-shot examples, so it is evaluated zero-shot", task.task_name)
    if config.limit and len(config.lengths) > 1 and task.config.custom_dataset:
        _interleave_lengths(task)


def _interleave_lengths(task: Any) -> None:
    """Reorder generated rows to alternate between context lengths, so that ``limit`` keeps some of each."""
    rows = task.dataset[task.config.test_split]
    counts = Counter[int]()
    if "max_length" not in rows.features:
        return
    # Sorting by these ranks puts the first row of every length first, then the second rows, and so on.
    ranks_in_length = []
    for length in rows["max_length"]:
        ranks_in_length.append(counts[length])
        counts[length] += 1
    task.dataset[task.config.test_split] = rows.select(
        sorted(range(len(rows)), key=ranks_in_length.__getitem__)
    )


def _write_task(task: Any, config: HarnessConfig, requests: Any, rows: Any) -> dict[str, Any]:
    """Append a task's items to the files of requests and rows, and return its entry in the manifest."""
    # The tokenizer's path is in a temporary folder, so it must not be stored.
    task.config.metadata = {
        key: value for key, value in (task.config.metadata or {}).items() if key != "tokenizer"
    }
    entry = {**store_task(task), "runs_code": bool(getattr(task, "UNSAFE_CODE", False))}
    version = f"lm-eval {task.VERSION}"
    if task.config.num_fewshot:
        version += f" {task.config.num_fewshot}-shot"
    to_json_value = lm_eval("utils").handle_non_serializable
    num_items = num_tokens = 0
    for number, grouped in itertools.groupby(task.instances, key=lambda instance: instance.doc_id):
        instances = list(grouped)
        item_requests = [
            _apply_generation_options(request_of(instance), task, config) for instance in instances
        ]
        item = HarnessItem(
            task=task.task_name, id=str(number), prompt_version=version, requests=item_requests
        )
        requests.write(storage.dump_json(vars(item)))
        rows.write(json.dumps(instances[0].doc, default=to_json_value).encode() + b"\n")
        if not num_items:
            _fetch_metrics(entry, instances[0].doc, item, config)
        num_items += 1
        num_tokens += _estimate_cost(item_requests)
    return entry | {"num_items": num_items, "num_tokens": num_tokens}


def _estimate_cost(requests: Sequence[Mapping[str, Any]]) -> int:
    """Estimate the work for an item's requests, in prompt tokens."""
    characters = sum(map(len, {request["text"] for request in requests}))
    characters += sum(len(request.get("continuation", "")) for request in requests)
    options = [
        (request["options"], request["repeats"]) for request in requests if request["type"] == GENERATE
    ]
    generated = sum(limits["max_new_tokens"] * limits["num_samples"] * repeats for limits, repeats in options)
    return int(characters // BYTES_PER_TOKEN + _DECODE_COST * generated)


def request_of(instance: Any) -> dict[str, Any]:
    """Convert an lm-eval request instance to the dictionary that the folder of requests stores.

    Raises:
        ConfigError: the request needs a decoding option that tokenmill lacks, such as beam search.
    """
    text, *rest = instance.args
    request = {"type": instance.request_type, "index": instance.idx, "repeats": instance.repeats or 1}
    request["text"] = text
    if instance.request_type == folder.LOGLIKELIHOOD:
        return request | {"continuation": rest[0]}
    if instance.request_type == folder.ROLLING:
        return request
    # A generation request: translate the options that tokenmill knows, and refuse any that remain.
    generation_kwargs = dict(lm_eval("models.utils").normalize_gen_kwargs(rest[0]))
    is_sampled = generation_kwargs.pop("do_sample")
    options = {"stops": [stop for stop in generation_kwargs.pop("until") if stop], "num_samples": 1}
    options |= {"max_new_tokens": generation_kwargs.pop("max_gen_toks"), "temperature": float(is_sampled)}
    options |= {key: generation_kwargs.pop(key) for key in _SAMPLING if key in generation_kwargs}
    unknown = {
        key: value for key, value in generation_kwargs.items() if value and (key, value) != ("num_beams", 1)
    }
    if unknown:
        raise ConfigError(
            "a task asks for decoding options that tokenmill does not support",
            where=f"lm-eval task {instance.task_name}, generation_kwargs",
            expected=", ".join(["until", "max_gen_toks", "do_sample", *_SAMPLING]),
            got=str(unknown),
            fix="remove the task, or include a task file without these options",
        )
    return request | {"options": options}


def _apply_generation_options(request: dict[str, Any], task: Any, config: HarnessConfig) -> dict[str, Any]:
    """Apply the user's generation options to a request, in place, and return the request."""
    if request["type"] != GENERATE:
        return request
    options = request["options"]
    options["num_samples"] = config.num_samples or 1
    if config.max_new_tokens:
        options |= {"max_new_tokens": config.max_new_tokens, "is_limit_fixed": True}
    if config.temperature is not None:
        options["temperature"] = config.temperature
    if config.top_p is not None:
        options["top_p"] = config.top_p
    # In a chat, the reply to a coding task is treated as a program, except for CRUXEval.
    if config.as_chat and getattr(task, "UNSAFE_CODE", False) and not task.config.gen_prefix:
        options["is_program"] = task.config.dataset_path != "cruxeval-org/cruxeval"
    if options["num_samples"] > 1 and not options["temperature"]:
        raise ConfigError(
            "several samples were requested, but greedy decoding would make them all identical",
            where=f"lm-eval task {task.task_name}, temperature",
            expected="more than 0 with several samples",
            got="0",
        )
    return request


def _fetch_metrics(entry: Mapping[str, Any], row: Any, item: HarnessItem, config: HarnessConfig) -> None:
    """Make a task download its metric now, by scoring a placeholder answer, so that jobs find it cached."""
    sources = [path.read_text() for path in set(files_of(entry))]
    if entry["runs_code"] or not any(map(_DOWNLOADS_METRIC.search, sources)):
        return
    placeholders = {GENERATE: "A", folder.LOGLIKELIHOOD: (-1.0, False), folder.ROLLING: -1.0}
    answers = [[placeholders[request["type"]]] * request["repeats"] for request in item.requests]
    with contextlib.suppress(ArithmeticError, ValueError, IndexError):  # many metrics need several items
        score_answers(entry, [row], [item], [answers], config.sandbox)


def _copy_punkt(tasks: Mapping[str, Any], out: Path) -> None:
    """Copy nltk's sentence model, which some tasks download on loading, into the folder of requests.

    Raises:
        InputError: IFEval needs the model, and it is missing.
    """
    if "nltk" not in sys.modules:
        return
    try:
        model_path = sys.modules["nltk"].data.find("tokenizers/punkt_tab/english/")
    except LookupError as error:
        ifeval_tasks = [
            name for name, task in tasks.items() if any("ifeval" in path.parts for path in files_of(task))
        ]
        if ifeval_tasks:
            raise InputError(
                "nltk's sentence model punkt_tab is not installed, and could not be downloaded",
                where=f"lm-eval task {ifeval_tasks[0]}",
                fix="run python -m nltk.downloader punkt_tab on a machine with network access",
            ) from error
        return
    if Path(str(model_path)).is_dir():
        shutil.copytree(str(model_path), out / folder.PUNKT)
