"""Build the optional fields of a request, and adapt them to what a server accepts.

``Endpoint`` sends tokenmill's sampling fields together with the user's ``extra_body``. If a server rejects
one of tokenmill's fields, the field is renamed or left out. This needs no table of model names, because the
server's error names the field. A field that changes the answers is never left out.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from tokenmill.inference.configs import EndpointConfig
from tokenmill.inference.endpoint.faults import EndpointFault, list_choices
from tokenmill.inference.generation.sampling import SamplingConfig, uniform
from tokenmill.run_folder.jobs.job import Task

MAX_STOPS = 4
"""Maximum number of stop strings in a request, since some servers reject more.

``generate`` applies all stop strings to the response itself.
"""
AdaptedFields = dict[str, str | None]
"""For each field that the server rejects, the name to send it under, or None to leave it out."""
_ADAPTATIONS: AdaptedFields = {
    "max_tokens": "max_completion_tokens",  # never left out, since it limits the bill
    **dict.fromkeys(("temperature", "top_p", "top_k", "min_p", "seed", "stop")),
    **dict.fromkeys(("response_format", "chat_template_kwargs")),
}
_DISPENSABLE_VALUES = {
    "temperature": (0, 1),
    "top_p": (1,),
    "top_k": (),
    "min_p": (),
    "chat_template_kwargs": (),
}
"""For each field that changes the answers, the values with which it may still be left out.

Temperature 0 is tokenmill's default. A model that rejects it has only one temperature, so its answers are
those that any client gets.
"""


def sampling_fields(sampling: SamplingConfig, name: str) -> dict[str, Any]:
    """Return the sampling fields of the request ``name``, with a seed derived from that name.

    Greedy decoding needs none. ``top_k`` and ``min_p`` are included only if set, as some servers reject them.
    """
    if not sampling.temperature:
        return {}
    seed = int(uniform(sampling.seed, name, 0) * (1 << 31))
    top_k = {"top_k": sampling.top_k} if sampling.top_k else {}
    min_p = {"min_p": sampling.min_p} if sampling.min_p else {}
    return {"top_p": sampling.top_p, "seed": seed, **top_k, **min_p}


def find_adaptations(fault: EndpointFault, body: Mapping[str, Any]) -> AdaptedFields:
    """Return the adaptations for the fields of ``body`` that the server's error rejects."""
    return {name: new for name, new in _ADAPTATIONS.items() if name in body and fault.rejects_field(name)}


def find_lost_fields(body: Mapping[str, Any], adapted: AdaptedFields, *, needs_format: bool) -> list[str]:
    """Return the fields that were left out of a request, although its answer depends on them.

    >>> find_lost_fields({"seed": 7, "top_k": 20}, {"seed": None, "top_k": None}, needs_format=False)
    ['top_k']
    """
    dispensable = _DISPENSABLE_VALUES | ({"response_format": ()} if needs_format else {})
    return [
        name
        for name, values in dispensable.items()
        if name in adapted.keys() & body.keys() and body[name] not in values
    ]


def adapt_body(body: Mapping[str, Any], adapted: AdaptedFields) -> dict[str, Any]:
    """Return a request with its rejected fields renamed or left out."""
    return {sent_name: value for name, value in body.items() if (sent_name := adapted.get(name, name))}


def add_extra_body(body: Mapping[str, Any], extra: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the user's ``extra_body`` into a request. A field that is None there is removed.

    >>> add_extra_body({"seed": 1, "top_p": 1}, {"seed": None, "reasoning_effort": "low"})
    {'top_p': 1, 'reasoning_effort': 'low'}
    """
    if extra.get("max_completion_tokens") is not None:  # it is the same limit under its new name
        extra = {"max_tokens": None, **extra}
    kept = {name: value for name, value in body.items() if name not in extra}
    return kept | {name: value for name, value in extra.items() if value is not None}


def cut_at_stop(text: str, stops: Sequence[str]) -> str:
    """Return a text up to its first stop string."""
    return text[: min((text.find(stop) for stop in stops if stop in text), default=len(text))]


def apply_dropped_stops(response: Mapping[str, Any], stops: Sequence[str]) -> None:
    """Cut the texts of a response, in place, at stop strings that were not sent to the server."""
    for choice in list_choices(response):
        is_chat = isinstance(choice.get("message"), dict)
        holder, key = (choice["message"], "content") if is_chat else (choice, "text")
        text = holder.get(key)
        if isinstance(text, str) and any(stop in text for stop in stops):
            holder[key] = cut_at_stop(text, stops)
            choice["finish_reason"] = "stop"


def describe_adaptations(adapted: AdaptedFields) -> str:
    """Return the warning about adapted fields."""
    changes = [f"{name} is sent as {new}" if new else f"{name} is left out" for name, new in adapted.items()]
    effect = "; the server samples at its own temperature" if "temperature" in adapted else ""
    return f"the endpoint rejects some request fields, so {' and '.join(sorted(changes))}{effect}"


def report_adaptations(adapted: AdaptedFields, task: Task) -> None:
    """Record adapted fields, if there are any, in the job's report."""
    if adapted:
        task.report.warn(f"Warnings of the endpoint of {task.job.name}", describe_adaptations(adapted))


def identify_endpoint(config: EndpointConfig) -> dict[str, Any]:
    """Return the endpoint options that affect its answers, for results and for journal keys."""
    extra = {"extra_body": dict(config.extra_body)} if config.extra_body else {}
    return {"base_url": config.base_url, "model": config.model, "api": config.api, **extra}
