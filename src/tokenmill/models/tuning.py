"""The record of a model's fine-tuning, read without torch: its base, all stages, and its prompt.

    published model ──SFT──► model ──DPO──► model ──GRPO──► this model, or adapter
    base                     earlier[0]     earlier[1]      method, data, options, verdict, …

A checkpoint stores it under ``extra["tuning"]``, an adapter as ``tuning.json``. The last stage is at the top
level, where all releases read it. Any key may be missing, which means that its fact is unknown.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from tokenmill.checkpoint_index import ORIGIN_KEY, TUNING_KEY
from tokenmill.errors import FormatError

__all__: list[str] = []

_STAGE_TYPES: dict[str, Any] = {
    "method": str,
    "data": list | tuple,
    "num_rows": int,
    "options": Mapping,
    "verdict": str,
    "outcome": str,
    "doubts": list | tuple,
    "heldout": Mapping,
}
_TUNING_TYPES: dict[str, Any] = {
    "base": Mapping,
    "earlier": list | tuple,
    "system_prompt": str,
    "chat_template_kwargs": Mapping,
    "examples": list | tuple,
}


@dataclass(frozen=True, kw_only=True)
class Stage:
    """One training of a model. Only a finished one has options and a verdict."""

    method: str = ""
    data: tuple[str, ...] = ()
    """The files of its rows."""
    num_rows: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    verdict: str = ""
    """The headline of its verdict."""
    outcome: str = ""
    """The verdict in a word, for programs."""
    doubts: tuple[Any, ...] = ()
    """The reasons to distrust the headline."""
    heldout: Mapping[str, Any] = field(default_factory=dict)
    """The ``metric`` on held-out rows, with ``before``, ``after``, ``num_rows`` and ``interval``."""

    def to_record(self) -> dict[str, Any]:
        """Return the known facts, as they are stored."""
        return {key: value for key, value in asdict(self).items() if value}


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """The recorded history of a model. An import has only a base, and a pretrained model has nothing."""

    base_name: str = ""
    """The name by which transformers loads the model that the first stage began with."""
    base_revision: str = ""
    stages: tuple[Stage, ...] = ()
    """The trainings since then, oldest first."""
    system_prompt: str | None = None
    """That of the last stage. Empty: it had none. None: it is unknown, or differs among the rows."""
    chat_template_kwargs: Mapping[str, Any] | None = None
    """The options of the chat template in the last stage; empty and None as for ``system_prompt``."""
    examples: tuple[Mapping[str, Any], ...] = ()
    """Held-out questions of the last stage, with the answers before and after it."""

    @classmethod
    def from_extra(cls, extra: Mapping[str, Any]) -> "Tuning":
        """Read the record in a checkpoint's ``extra``."""
        return cls.from_record({"base": extra[ORIGIN_KEY]} if ORIGIN_KEY in extra else extra.get(TUNING_KEY))

    @classmethod
    def from_record(cls, record: Mapping[str, Any] | None, where: str = TUNING_KEY) -> "Tuning":
        """Read a stored record of any release; raises FormatError if it is damaged.

        >>> tuning = Tuning.from_record({"method": "DPO", "earlier": [{"method": "SFT"}]})
        >>> [stage.method for stage in tuning.stages], tuning.system_prompt
        (['SFT', 'DPO'], None)
        """
        values = _read_keys(record or {}, _TUNING_TYPES, where)
        base = _read_keys(values.pop("base", {}), {"name": str, "revision": str}, where)
        stages = [Stage(**_read_keys(each, _STAGE_TYPES, where)) for each in values.pop("earlier", ())]
        if last := _read_keys(record or {}, _STAGE_TYPES, where):
            stages.append(Stage(**last))
        name, revision = base.get("name", ""), base.get("revision", "")
        return cls(base_name=name, base_revision=revision, stages=tuple(stages), **values)


def _read_keys(record: Any, types: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return the values of the known keys; a later release may have added others."""
    what, fix = "the record of a fine-tuning is damaged", "export the model or the adapter again"
    if not isinstance(record, Mapping):
        raise FormatError(what, where=where, expected="an object", got=f"{record!r:.80}", fix=fix)
    values = {key: record[key] for key in types if record.get(key) is not None}
    for key, value in values.items():
        if not isinstance(value, types[key]):
            raise FormatError(what, where=f"{where}, {key}", got=f"{value!r:.80}", fix=fix)
    return {key: tuple(value) if isinstance(value, list) else value for key, value in values.items()}
