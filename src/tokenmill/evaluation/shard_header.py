"""Build the header of a shard's details file, which identifies the model and the options.

The header also serves as the key of the shard's journal, so it leaves out options that do not change the
answers. ``headers`` merges the headers of all shards, and is a separate module so that merging does not
import torch.
"""

import dataclasses
from typing import Any

from tokenmill import __version__
from tokenmill.config.values import plain
from tokenmill.evaluation.backend import ModelBackend
from tokenmill.evaluation.evaluate_config import EvaluateConfig, GenerativeConfig
from tokenmill.evaluation.headers import dump_journal_key
from tokenmill.evaluation.metrics import Record
from tokenmill.evaluation.results import DETAILS_VERSION
from tokenmill.evaluation.tasks.core import CORE_TASKS
from tokenmill.evaluation.tasks.manager import TaskManager
from tokenmill.inference.configs import EngineConfig
from tokenmill.inference.endpoint.fields import identify_endpoint
from tokenmill.migrations.options import spell_as_journals_do

_OMITTED_ENGINE_OPTIONS = (
    "device",
    "compile",
    "cuda_graphs",
    "triton",
    "plain",
    "check_first_step",
    "batch_tokens",
    "cache_tokens",
    "num_threads",
    "tp",
    "pp",
)
"""Engine options that are left out of the header, because they change results only through rounding."""


def make_header(config: EvaluateConfig, panel: ModelBackend, asker: TaskManager) -> Record:
    """Return the first record of a details file, which identifies the model, options and benchmarks.

    Args:
        config: the evaluation's options.
        panel: the model under evaluation.
        asker: the job's ``TaskManager``, which knows the benchmarks.
    """
    header: Record = {
        "kind": "header",
        "version": DETAILS_VERSION,
        "code_version": __version__,
        "config": _describe_config(config, panel),
    }
    if panel.engine is not None:
        header["device"] = panel.engine.stage.device.type
    header["model"] = panel.model
    header["tokenizer"] = panel.tokenizer_info
    if asker.sources:
        header["sources"] = dict(asker.sources)
    header["groups"] = {name: list(members) for name, members in asker.suite.groups.items()}
    primary_metrics = {
        name: asker.metric_of(name)
        for name in asker.benchmarks
        if name not in CORE_TASKS or name in asker.suite.metrics  # older headers lack these keys
    }
    header["metrics"] = primary_metrics | asker.conversation_metrics
    return header


def _describe_config(config: EvaluateConfig, backend: ModelBackend) -> dict[str, Any]:
    """Return the options on which the answers depend.

    Some options are omitted at their defaults, so that journals whose headers lack them stay valid.
    """
    values: dict[str, Any] = dataclasses.asdict(config)
    del values["truncate"]  # it only decides whether the job starts
    values["engine"] = {
        key: value for key, value in values["engine"].items() if key not in _OMITTED_ENGINE_OPTIONS
    }
    for key in ("weights", "packed_gguf", "cache_dtype"):  # older headers lack these keys
        if values["engine"][key] == getattr(EngineConfig, key):
            del values["engine"][key]
    values["writing"] = _describe_generation(config.writing, values["writing"])
    if config.num_continuations == EvaluateConfig.num_continuations:
        del values["num_continuations"]
    if config.conversations is None:
        del values["conversations"]
    else:
        for key in ("tool_calls", "answer_columns", "fallback_columns", "choose_labels"):
            if not values["conversations"][key]:
                del values["conversations"][key]
    if backend.engine is not None:
        values["engine"]["dtype"] = backend.engine.config.dtype
    elif config.engine.dtype == "auto":  # unused with an endpoint, and as in older headers
        values["engine"]["dtype"] = "float32"
    if config.endpoint is not None:
        values["endpoint"] = identify_endpoint(config.endpoint)
    return values


def _describe_generation(writing: GenerativeConfig, values: dict[str, Any]) -> dict[str, Any]:
    """Return ``values`` without the generation options that older headers lack and that have no effect."""
    for key in ("max_new_tokens", "chat_template_kwargs", "reward", "trained_prompt"):
        if not values[key]:
            del values[key]
    if writing.trained_prompt == "own_rows":  # the header's `model` already records any such prompt
        del values["trained_prompt"]
    if writing.system_prompt is None:
        del values["system_prompt"]
    if writing.max_refused_share is None:
        del values["max_refused_share"]
    values["sampling"] = plain(writing.sampling)  # without added fields at their default
    return values


def make_journal_key(header: Record) -> bytes:
    """Return the key under which a later attempt can reuse this shard's answers.

    The key omits the device if it is ``cpu``, to match the keys of older journals.
    """
    fields = {key: value for key, value in header.items() if (key, value) != ("device", "cpu")}
    return dump_journal_key(fields | {"config": spell_as_journals_do(header["config"])})
