"""Read the sampling options that a model's publisher recommends in ``generation_config.json``.

The server, ``tokenmill chat`` and the Python API use them for options that the user leaves out. The keys are
those of ``GenerationConfig`` in transformers. A key that the file lacks gets no default here, not even the
``top_k`` of 50 that transformers would assume.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from tokenmill.errors import ConfigError, InputError
from tokenmill.inference.api.reading import read_body, without_nulls
from tokenmill.tokens.special import GENERATION_NAME

_SUPPORTED = ("temperature", "top_k", "top_p", "min_p", "repetition_penalty")
_UNSUPPORTED = {
    "typical_p": 1,
    "epsilon_cutoff": 0,
    "eta_cutoff": 0,
    "no_repeat_ngram_size": 0,
    "num_beams": 1,
    "presence_penalty": 0,
    "frequency_penalty": 0,
}
"""Keys that would change sampling but are not applied, each with the value that has no effect."""


@dataclass(frozen=True, kw_only=True)
class SamplingDefaults:
    """The default sampling options that a model's ``generation_config.json`` gives."""

    values: Mapping[str, float] = field(default_factory=dict)
    """The default values, by the option's name in a request."""
    ignored: Mapping[str, Any] = field(default_factory=dict)
    """The entries of the file that are unsupported or invalid."""

    def fill(self, body: Any) -> Any:
        """Return a request's JSON body with a default for each option that is missing or null."""
        return {**self.values, **without_nulls(body)} if isinstance(body, Mapping) else body

    def describe(self) -> str:
        """Return a log line that lists the defaults and the ignored entries, or "" if there are none."""
        parts = [_format(self.values)] if self.values else []
        if self.ignored:
            parts.append(f"ignored as unsupported or invalid: {_format(self.ignored)}")
        return f"defaults from {GENERATION_NAME}: {'; '.join(parts)}" if parts else ""


def read_sampling_defaults(config: Mapping[str, Any]) -> SamplingDefaults:
    """Extract the sampling defaults from the parsed content of a ``generation_config.json``.

    >>> read_sampling_defaults({"do_sample": True, "top_k": 20, "num_beams": 4})
    SamplingDefaults(values={'top_k': 20, 'temperature': 1.0}, ignored={'num_beams': 4})
    """
    from tokenmill.inference.api.bodies import Options  # deferred: ``generate`` needs none of the API

    entries = without_nulls(config)
    values: dict[str, float] = {}
    ignored = {
        key: entries[key] for key, neutral in _UNSUPPORTED.items() if entries.get(key, neutral) != neutral
    }
    for key in _SUPPORTED:
        if key not in entries:
            continue
        try:
            values[key] = getattr(read_body(Options, {key: entries[key]}), key)
        except (ConfigError, InputError):  # the model still works without this default
            ignored[key] = entries[key]
    if entries.get("do_sample") is False:
        values["temperature"] = 0.0
    elif entries.get("do_sample"):
        values.setdefault("temperature", 1.0)
    return SamplingDefaults(values=values, ignored=ignored)


def _format(entries: Mapping[str, Any]) -> str:
    return ", ".join(f"{key} {value!r:.40}" for key, value in entries.items())
