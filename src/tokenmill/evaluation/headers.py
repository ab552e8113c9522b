"""Merge the headers of an evaluation's shards, and check that they belong together.

Each shard writes a file whose first line, the header, names the model and the options. The shards may have
run under different tokenmill releases or on different devices, and such differences are allowed.
"""

import json
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.evaluation.metrics import Record
from tokenmill.migrations.options import upgrade_options

_VARYING_KEYS = ("code_version", "device")
"""Header keys that may differ between shards. The merged header lists all of their values.

With the same dtype, results on different devices differ only by rounding.
"""


def merge_headers(headers: Mapping[str, Record], what: str) -> Record:
    """Return the header of a whole evaluation, given the header of each shard's file by file name.

    ``what`` names the kind of file in the error message.

    Raises:
        IdentityError: the headers belong to different evaluations.
    """
    # Take the union of both: a header may lack the metrics of some benchmarks, and each shard lists only
    # the sources that it read.
    metrics = {
        name: metric for header in headers.values() for name, metric in header.get("metrics", {}).items()
    }
    sources = {name: url for header in headers.values() for name, url in header.get("sources", {}).items()}
    merged = dict(next(iter(headers.values())))
    expected = _dump_settings(merged, metrics)
    for name, header in headers.items():
        got = _dump_settings(header, metrics)
        if got != expected:
            raise IdentityError(
                f"cannot merge {what} of different evaluations", where=name, expected=expected, got=got
            )
    for key in _VARYING_KEYS:
        if values := {header[key] for header in headers.values() if key in header}:
            merged[key] = ", ".join(sorted(values))
    if sources:
        merged["sources"] = sources
    system_texts: dict[str, list[str]] = {}
    for header in headers.values():
        for task, texts in header.get("system_texts", {}).items():
            system_texts[task] = sorted({*system_texts.get(task, ()), *texts})
    if system_texts:
        merged["system_texts"] = system_texts
    return merged | {"metrics": metrics}


def dump_journal_key(header: Record) -> bytes:
    """Return the key under which a shard's records can be reused by a later attempt.

    The key is the header with a fixed code version, so that an upgrade does not invalidate the records.
    """
    return storage.dump_json({**header, "code_version": "0.1.0"})


def _dump_settings(header: Record, metrics: Mapping[str, str]) -> str:
    """Serialize the parts of a header that must be equal in all shards."""
    ignored_keys = (*_VARYING_KEYS, "sources", "system_texts")
    settings = {key: value for key, value in header.items() if key not in ignored_keys}
    settings["metrics"] = {**metrics, **header.get("metrics", {})}
    config = {"as_chat": False, **upgrade_options(header["config"])}  # a stored header may lack the option
    if "writing" in config:
        config["writing"] = {"as_chat": False, **config["writing"]}
    return json.dumps(settings | {"config": config}, sort_keys=True)
