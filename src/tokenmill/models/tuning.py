"""The record of a model's fine-tuning history: its base model, all stages, and its prompt settings.

    published model ──SFT──► model ──DPO──► model ──GRPO──► this model, or adapter
    base                     earlier[0]     earlier[1]      method, data, options, verdict, …

Each fine-tuning run is one *stage*. A checkpoint stores the record under ``extra["tuning"]``, and an adapter
as ``tuning.json``. The last stage's keys are at the top level, where all releases read them. Any key may be
missing, which means that its value is unknown. This module does not import torch.
"""

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import PurePath
from typing import Any

from tokenmill.errors import FormatError
from tokenmill.run_folder.files.checkpoint_index import MERGE_KEY, ORIGIN_KEY, STORED_DTYPES, TUNING_KEY

_STAGE_TYPES: dict[str, Any] = {
    "method": str,
    "data": list | tuple,
    "source_weights": Mapping,
    "num_rows": int,
    "options": Mapping,
    "verdict": str,
    "outcome": str,
    "doubts": list | tuple,
    "heldout": Mapping,
}
_TUNING_TYPES: dict[str, Any] = {
    "base": Mapping,
    "merge_of": list | tuple,
    "earlier": list | tuple,
    "system_prompt": str,
    "chat_template_kwargs": Mapping,
    "has_tools": bool,
    "columns": Mapping,
    "examples": list | tuple,
    "has_all_stages": bool,
    "trained_on": Mapping,
    "nf4_dtype": str,
    "num_joined": int,
}
_HELDOUT_TYPES: dict[str, Any] = {
    "before": int | float,
    "after": int | float,
    "num_rows": int,
    "interval": list | tuple,
}
_PART_TYPES: dict[str, Any] = {"share": int | float, "step": int, "history": Mapping}
_FINGERPRINT_TYPES: dict[str, Any] = {"sample": list | tuple, "implementation": str}


@dataclass(frozen=True, kw_only=True)
class Fingerprint:
    """Identifies a model's weights, whatever their format. ``alignment.adapter_base`` computes it."""

    sample: tuple[float, ...]
    """A few weights of every matrix, sorted."""
    implementation: str


@dataclass(frozen=True, kw_only=True)
class TuningStage:
    """One fine-tuning run in a model's history. Only a finished run has options and a verdict."""

    method: str = ""
    data: tuple[str, ...] = ()
    """The files of its training rows."""
    source_weights: Mapping[str, float] = field(default_factory=dict)
    """The fraction of each source's rows that was used. Empty if no weights were given."""
    num_rows: int = 0
    options: Mapping[str, Any] = field(default_factory=dict)
    verdict: str = ""
    """The headline of the run's verdict, which says whether the model improved."""
    outcome: str = ""
    """The verdict as one word, for programs."""
    doubts: tuple[Mapping[str, str], ...] = ()
    """The reasons to distrust the headline, each with a ``kind`` and a ``text``."""
    heldout: Mapping[str, Any] = field(default_factory=dict)
    """The ``metric`` on held-out rows, with ``before``, ``after``, ``num_rows`` and ``interval``."""

    def to_record(self) -> dict[str, Any]:
        """Return the stage in its stored form, without the fields that are empty."""
        return {key: value for key, value in asdict(self).items() if value}


@dataclass(frozen=True, kw_only=True)
class MergePart:
    """One of the checkpoints in a weighted average of models."""

    share: float
    step: int
    history: "Tuning"

    def to_record(self) -> dict[str, Any]:
        """Return this averaged checkpoint's entry in its stored form."""
        return {"share": self.share, "step": self.step, "history": self.history.to_record()}


@dataclass(frozen=True, kw_only=True)
class Tuning:
    """The recorded history of a model.

    An imported model has a base but no stages. A model that was pretrained from scratch has neither.
    """

    base_name: str = ""
    """The name by which transformers loads the model that the first stage started from."""
    base_revision: str = ""
    merge_of: tuple[MergePart, ...] = ()
    """The models whose average the history starts from, in place of a base."""
    stages: tuple[TuningStage, ...] = ()
    """The fine-tuning runs since the base, oldest first."""
    system_prompt: str | None = None
    """The last stage's system prompt. Empty if it had none, and None if it is unknown or varied by row."""
    chat_template_kwargs: Mapping[str, Any] | None = None
    """The last stage's chat template options. Empty and None mean the same as for ``system_prompt``."""
    has_tools: bool = False
    """Whether all rows of the last stage are known to have had tools."""
    columns: Mapping[str, str] | None = None
    """The training rows' own name for each standard column, over all stages. None if not recorded."""
    examples: tuple[Mapping[str, Any], ...] = ()
    """Held-out questions of the last stage, with the model's answers before and after that stage."""
    has_all_stages: bool = True
    """False if the first recorded stage may have had stages before it that the record lacks."""
    trained_on: Fingerprint | None = None
    """The weights on which an adapter was trained. None if they are unknown, or this is not an adapter."""
    nf4_dtype: str | None = None
    """The dtype to which QLoRA dequantized the base weights from NF4.

    It is empty without QLoRA, and None if unknown.
    """
    num_joined: int = 0
    """The number of stages before the last one that an adapter holds too."""

    @classmethod
    def from_extra(cls, extra: Mapping[str, Any]) -> "Tuning":
        """Read the record in a checkpoint's ``extra``."""
        origin = {"base": extra[ORIGIN_KEY]} if ORIGIN_KEY in extra else {}
        if MERGE_KEY in extra:
            origin["merge_of"] = extra[MERGE_KEY]
        return cls.from_record({**(extra.get(TUNING_KEY) or {}), **origin})

    @classmethod
    def from_record(cls, record: Mapping[str, Any] | None, where: str = TUNING_KEY) -> "Tuning":
        """Read a record that any release has stored. Raises FormatError if it is damaged.

        >>> tuning = Tuning.from_record({"method": "DPO", "earlier": [{"method": "SFT"}]})
        >>> [stage.method for stage in tuning.stages], tuning.system_prompt
        (['SFT', 'DPO'], None)
        """
        values = _read_keys(record or {}, _TUNING_TYPES, where)
        base = _read_keys(values.pop("base", {}), {"name": str, "revision": str}, where)

        # The earlier stages are a list, and the keys of the last stage are at the top level.
        stages = [_read_stage(stage, where) for stage in values.pop("earlier", ())]
        last_stage = _read_stage(record or {}, where)
        if last_stage != TuningStage():
            stages.append(last_stage)
        values["merge_of"] = tuple(_read_part(part, where) for part in values.get("merge_of", ()))
        # A record with stages but without this key holds only the last stages.
        values.setdefault("has_all_stages", not stages)

        # Check the values whose type alone does not make them valid.
        if "trained_on" in values:
            values["trained_on"] = _read_fingerprint(values["trained_on"], where)
        if not all(isinstance(name, str) for name in values.get("columns", {}).values()):
            raise _damaged_error(f"{where}, columns", values["columns"])
        if values.get("nf4_dtype") not in (None, "", *STORED_DTYPES):
            raise _damaged_error(f"{where}, nf4_dtype", values["nf4_dtype"])
        name = base.get("name", "")
        revision = base.get("revision", "")
        return cls(base_name=name, base_revision=revision, stages=tuple(stages), **values)

    def to_record(self) -> dict[str, Any]:
        """Return the history in its stored form, without the values that are unknown."""
        *earlier, last = [stage.to_record() for stage in self.stages] or [{}]
        base = {"name": self.base_name, "revision": self.base_revision}
        record = {
            "base": {key: value for key, value in base.items() if value} or None,
            "merge_of": [part.to_record() for part in self.merge_of] or None,
            "earlier": earlier or None,
            "has_all_stages": self.has_all_stages,
            "system_prompt": self.system_prompt,
            "chat_template_kwargs": self.chat_template_kwargs,
            "has_tools": self.has_tools or None,
            "columns": self.columns or None,
            "examples": self.examples or None,
            "trained_on": asdict(self.trained_on) if self.trained_on else None,
            "nf4_dtype": self.nf4_dtype,
            "num_joined": self.num_joined or None,
        }
        return last | {key: value for key, value in record.items() if value is not None}

    def before_adapter(self) -> "Tuning":
        """Return the history of the model that an adapter with this history belongs on."""
        return replace(self.before_stages(), stages=self.stages[: -1 - self.num_joined])

    def before_stages(self) -> "Tuning":
        """Return the history without any stage: only the base model, or the merge in its place."""
        return Tuning(base_name=self.base_name, base_revision=self.base_revision, merge_of=self.merge_of)

    def list_bases(self) -> list[tuple[str, str]]:
        """Return the name and revision of each known model that the weights descend from."""
        if self.base_name:
            return [(self.base_name, self.base_revision)]
        return list(dict.fromkeys(base for part in self.merge_of for base in part.history.list_bases()))

    def without_private(self) -> "Tuning":
        """Return the history without example rows, answers and local paths, so that it can be published."""
        base = PurePath(self.base_name)
        stages = tuple(
            replace(stage, data=tuple(PurePath(str(path)).name for path in stage.data))
            for stage in self.stages
        )
        name = base.name if base.is_absolute() else self.base_name
        parts = tuple(replace(part, history=part.history.without_private()) for part in self.merge_of)
        return replace(self, base_name=name, merge_of=parts, stages=stages, examples=())

    def describe(self) -> str:
        """Describe the model in a few words, or return "" if nothing is known.

        >>> stages = (TuningStage(method="SFT"), TuningStage(method="DPO"))
        >>> Tuning(base_name="team/small", stages=stages).describe()
        'team/small after SFT and DPO'
        """
        name = f"{self.base_name}@{self.base_revision}" if self.base_revision else self.base_name
        name = name or ("a merge" if self.merge_of else "")
        methods = " and ".join(stage.method for stage in self.stages)
        return f"{name or 'a model'} after {methods}" if methods else name


def _read_fingerprint(record: Any, where: str) -> Fingerprint:
    values = _read_keys(record, _FINGERPRINT_TYPES, where, is_required=True)
    if not all(isinstance(weight, int | float) and math.isfinite(weight) for weight in values["sample"]):
        raise _damaged_error(f"{where}, sample", values["sample"])
    return Fingerprint(**values)


def _read_part(record: Any, where: str) -> MergePart:
    values = _read_keys(record, _PART_TYPES, f"{where}, merge_of", is_required=True)
    history = Tuning.from_record(values.pop("history"), where)
    return MergePart(history=history, **values)


def _read_stage(record: Any, where: str) -> TuningStage:
    """Read one stage from its stored form, and check the types of its nested values."""
    stage = TuningStage(**_read_keys(record, _STAGE_TYPES, where))
    weight_types = dict.fromkeys(stage.source_weights, int | float)
    _read_keys(stage.source_weights, weight_types, f"{where}, source_weights", is_required=True)
    for doubt in stage.doubts:
        _read_keys(doubt, {"text": str}, f"{where}, doubts", is_required=True)
    interval = _read_keys(stage.heldout, _HELDOUT_TYPES, f"{where}, heldout").get("interval", ())
    if len(interval) not in (0, 2) or not all(isinstance(bound, int | float | None) for bound in interval):
        raise _damaged_error(f"{where}, heldout, interval", interval)
    return stage


def _read_keys(
    record: Any, types: Mapping[str, Any], where: str, *, is_required: bool = False
) -> dict[str, Any]:
    """Return the values of the keys in ``types``, after checking their types.

    Other keys are ignored, because a later release may have added them.
    """
    if not isinstance(record, Mapping):
        raise _damaged_error(where, record)
    values = {key: record.get(key) for key in types if is_required or record.get(key) is not None}
    for key, value in values.items():
        if not isinstance(value, types[key]):
            raise _damaged_error(f"{where}, {key}", value)
    return {key: tuple(value) if isinstance(value, list) else value for key, value in values.items()}


def _damaged_error(where: str, value: object) -> FormatError:
    return FormatError(
        "the model's fine-tuning record is damaged",
        where=where,
        expected="the value that tokenmill wrote",
        got=f"{value!r:.80}",
        fix="export the model or the adapter again",
    )
