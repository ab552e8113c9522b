"""Serialize lm-eval's tasks and groups as JSON, so that the scoring job can restore them offline.

A stored task is its resolved config, with functions referenced by module or file. Everything about its data
set is left out, because the evaluated rows are stored separately. Restoring a task therefore downloads
nothing. It also scores exactly the rows that were answered, even if the task shuffles or generates them.
"""

import dataclasses
import functools
import importlib
import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from tokenmill.base.internals import missing_internal
from tokenmill.errors import ConfigError
from tokenmill.evaluation.harness.catalog import lm_eval, lm_eval_internal, package_folder
from tokenmill.evaluation.harness.folder import HarnessItem

# JSON keys that mark an encoded function, functools.partial, and mapping with non-string keys.
_FUNCTION = "!function"
_PARTIAL = "!partial"
_PAIRS = "!pairs"
_DATA_KEYS = ("custom_dataset", "dataset_kwargs", "process_docs", "fewshot_config", "fewshot_split")
"""The keys of a task's config that concern its data set, and so are not stored."""


def store_task(task: Any) -> dict[str, Any]:
    """Return a JSON description of a task, for ``restore_task``.

    Raises:
        ConfigError: one of the task's functions is not defined at the top level of a module.
    """
    config = {key: value for key, value in vars(task.config).items() if key not in _DATA_KEYS}
    return dict(_encode({"class": type(task), "config": config}))


def restore_task(stored: Mapping[str, Any], rows: Sequence[Any], items: Sequence[HarnessItem]) -> Any:
    """Rebuild a task whose data set is ``rows``, with the requests of ``items`` (one item per row)."""
    base_class = _decode(stored["class"])
    config = _decode(stored["config"])
    instance_class = lm_eval("api.instance").Instance
    name = config["task"]

    def build_all_requests(self: Any, **_: Any) -> None:
        self._instances = [
            instance_class(
                request["type"],
                row,
                (request["text"], request),
                request["index"],
                (name, number, request["repeats"]),
            )
            for number, (row, item) in enumerate(zip(rows, items, strict=True))
            for request in item.requests
        ]
        if getattr(self, "instances", None) is not self._instances:
            raise missing_internal("lm_eval.api.task.Task._instances", f"the task {name}")

    # Subclass the task's class, and override everything that would load data or build requests.
    members = {
        "download": lambda *_, **__: None,
        "fewshot_docs": lambda _: None,
        "eval_docs": _Rows(rows),
        "build_all_requests": build_all_requests,
    }
    offline_class = type(base_class)(base_class.__name__, (base_class,), members)
    task = (
        offline_class(config=config)
        if "config" in inspect.signature(base_class.__init__).parameters
        else offline_class()
    )
    task.config.task = name
    return task


class _Rows(list[Any]):
    """A list of rows with ``features``, the only attribute of a ``datasets.Dataset`` that a task reads."""

    @property
    def features(self) -> Mapping[str, None]:
        return dict.fromkeys(self[0])


def store_group(group: Any) -> dict[str, Any]:
    """Return a JSON description of a group for ``restore_group``, with the names of all its tasks."""
    return {
        "members": [task.task_name for task in group.get_all_tasks()],
        "metrics": _encode([dataclasses.asdict(metric) for metric in group.aggregate_metric_list or ()]),
    }


def restore_group(name: str, stored: Mapping[str, Any], tasks: Mapping[str, Any]) -> Any:
    """Rebuild a group that aggregates the metrics of its members, which are taken from ``tasks``."""
    metrics = [lm_eval("config.group").AggMetricConfig(**options) for options in _decode(stored["metrics"])]
    group = lm_eval("api.group").Group(name=name, aggregate_metric_list=metrics)
    for member in stored["members"]:
        group.add(tasks[member])
    return group


def files_of(stored: Any) -> Iterator[Path]:
    """Yield the source files of the functions that a stored task loads from its own folder."""
    if isinstance(stored, Mapping) and _FUNCTION in stored:
        if "file" in stored:
            yield package_folder() / stored["file"]
    elif isinstance(stored, Mapping | list):
        values = stored.values() if isinstance(stored, Mapping) else stored
        for value in values:
            yield from files_of(value)


def _encode(value: Any) -> Any:
    """Convert a config value to JSON values, with references in place of functions and classes."""
    if isinstance(value, functools.partial):  # lm-eval copies these, so no module holds them
        return {_PARTIAL: _encode([value.func, value.args, value.keywords])}
    if callable(value):
        return _encode_reference(value)
    if isinstance(value, Mapping):
        pairs = [[key, _encode(item)] for key, item in value.items()]
        return dict(pairs) if all(isinstance(key, str) for key in value) else {_PAIRS: pairs}
    return [_encode(item) for item in value] if isinstance(value, list | tuple) else value


def _encode_reference(function: Any) -> dict[str, str]:
    """Return a reference to a function or class: its name, and its module.

    If lm-eval loaded it from a task's own file, the reference has that file instead of a module.
    """
    home_module = sys.modules.get(getattr(function, "__module__", ""))
    namespaces = [getattr(module, "__dict__", {}) for module in list(sys.modules.values())]
    # lm-eval marks the modules that it has loaded from a task's own file with ``__mtime__``.
    file_namespaces = [namespace for namespace in namespaces if "__mtime__" in namespace]
    # Find the name under which a module holds the object. A class counts only in the module that defines it.
    for namespace in (
        *file_namespaces,
        getattr(function, "__globals__", {}),
        getattr(home_module, "__dict__", {}),
    ):
        name = next((name for name, value in namespace.items() if value is function), None)
        if name is None or (inspect.isclass(function) and namespace["__name__"] != function.__module__):
            continue
        if "__mtime__" not in namespace:
            return {_FUNCTION: name, "module": namespace["__name__"]}
        path = Path(namespace["__file__"])
        root = package_folder()
        return {_FUNCTION: name, "file": str(path.relative_to(root) if path.is_relative_to(root) else path)}
    raise ConfigError(
        "a task uses a function that is not defined in any module, so the scoring job cannot import it",
        got=repr(function),
        fix="define it at the top level of a module",
    )


def _decode(value: Any) -> Any:
    """Rebuild a config value from the output of ``_encode``, importing its functions and classes."""
    if isinstance(value, list):
        return [_decode(item) for item in value]
    if not isinstance(value, Mapping):
        return value
    if _PARTIAL in value:
        function, args, keywords = _decode(value[_PARTIAL])
        return functools.partial(function, *args, **keywords)
    if _FUNCTION not in value:
        return {key: _decode(item) for key, item in value.get(_PAIRS, value.items())}
    if "module" in value:
        return getattr(importlib.import_module(value["module"]), value[_FUNCTION])
    module = lm_eval_internal("_yaml_loader._load_module_with_cache")(package_folder() / value["file"])
    return getattr(module, value[_FUNCTION])
