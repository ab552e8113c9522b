"""The headers of the shards of one evaluation, which several releases and devices may have written."""

import json
from collections.abc import Mapping

from tokenmill import storage
from tokenmill.errors import IdentityError
from tokenmill.evaluation.metrics import Record

__all__: list[str] = []

_LISTED = ("code_version", "device")
"""Keys whose values are all kept. In one dtype, devices differ by rounding alone."""


def merge_headers(headers: Mapping[str, Record], what: str) -> Record:
    """Return the header of a whole evaluation, from those of its files of ``what``, by their names.

    Raises:
        IdentityError: they are of different evaluations.
    """
    # A release lists the metrics of all benchmarks that it knows, and a shard the sources that it read.
    metrics = {
        name: metric for header in headers.values() for name, metric in header.get("metrics", {}).items()
    }
    sources = {name: url for header in headers.values() for name, url in header.get("sources", {}).items()}
    merged = dict(next(iter(headers.values())))
    expected = _dump_settings(merged, metrics)
    for name, header in headers.items():
        got = _dump_settings(header, metrics)
        if got != expected:
            raise IdentityError(f"{what} of different evaluations", where=name, expected=expected, got=got)
    for key in _LISTED:
        if values := {header[key] for header in headers.values() if key in header}:
            merged[key] = ", ".join(sorted(values))
    if sources:
        merged["sources"] = sources
    return merged | {"metrics": metrics}


def dump_journal_key(header: Record) -> bytes:
    """Return the key of reusable records, always with the first version, so that an upgrade loses none."""
    return storage.dump_json({**header, "code_version": "0.1.0"})


def _dump_settings(header: Record, metrics: Mapping[str, str]) -> str:
    settings = {key: value for key, value in header.items() if key not in (*_LISTED, "sources")}
    settings["metrics"] = {**metrics, **header.get("metrics", {})}
    config = {"as_chat": False, **header["config"]}  # the first release lacks the option
    if "writing" in config:
        config["writing"] = {"as_chat": False, **config["writing"]}
    return json.dumps(settings | {"config": config}, sort_keys=True)
