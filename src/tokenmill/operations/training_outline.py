"""Work out the method, base model and data of a training job from its run's job graph.

The report and the web UI use this outline to describe an experiment. A *port* is a named input or output of a
job. For example:

    model ─────────► import-model ──checkpoint──► sft ──checkpoint──► dpo
    conversations ─► examples ──────examples──────┘                    │
    preferences ───► pairs ─────────examples───────────────────────────┘

The job ``sft`` starts from the input ``model`` and learns from ``conversations``. The job ``dpo`` starts from
the job ``sft`` and learns from ``preferences``. These facts are known before a job has started.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tokenmill.run_folder.files.paths import find_run
from tokenmill.run_folder.jobs.kinds import JobKind
from tokenmill.run_folder.jobs.ports import RESUME_INPUT

PREFERENCE_METHODS = {"ipo": "IPO", "ipo_sum": "IPO", "kto": "KTO", "orpo": "ORPO", "simpo": "SimPO"}
"""Display names of preference methods, by the ``loss`` of a ``dpo`` job. Other losses are shown as DPO."""
_METHODS = {"pretraining": "pretraining", "sft": "SFT", "reward_model": "reward modelling"}
_START_PORTS = ("checkpoint", "model")
"""Input ports through which a job gets its initial weights."""
_AUXILIARY_PORTS = ("tokenizer", "reward_tokenizer", "earlier_stage", "context_from", RESUME_INPUT)
"""Input ports that carry neither data nor a model that the user has chosen."""
_MODEL_PORTS = (*_START_PORTS, *_AUXILIARY_PORTS, "adapter", "teacher", "reward_model")
_HUB_MODEL = re.compile(r"hf://([^/]+/[^/@]+)|.*/models--(.+?)--([^/]+)/snapshots/")
"""Matches a Hugging Face model, as an ``hf://`` URL or as a path in the Hub's cache."""


@dataclass(frozen=True, kw_only=True)
class TrainingOutline:
    """The facts by which users recognize a training job."""

    method: str
    """The training method, such as ``SFT with LoRA``."""
    model: str = ""
    """Name of the model or job from which training starts. Empty when training from scratch."""
    is_later_stage: bool = False
    """Whether training starts from the result of another training job in the same run."""
    data: Sequence[str] = ()
    """URLs of the training data."""
    eval_data: Sequence[str] = ()
    """URLs of the data that is used only for validation."""
    other_models: Mapping[str, str] = field(default_factory=dict)
    """Names of further models that the job uses, such as a teacher, by input port."""
    data_jobs: Sequence[str] = ()
    """Names of the upstream jobs that prepare the data or train the tokenizer, the nearest first."""


@dataclass(frozen=True, kw_only=True)
class RecordedGraph:
    """The job graph of a run: its jobs, their kinds and the recipe's inputs."""

    jobs: Mapping[str, Mapping[str, Any]]
    """The record of each job, with at least its ``config`` and its ``inputs``."""
    kinds: Mapping[str, JobKind]
    inputs: Mapping[str, Sequence[str]]
    """The URLs of each input of the recipe."""

    def outline(self, job: str) -> TrainingOutline:
        """Return the method, the model and the data of a training job."""
        ports = self.jobs[job]["inputs"]
        model_ports = [port for port in ports if self._is_model(job, port) and port not in _AUXILIARY_PORTS]
        origin_by_port = {port: self._find_origin(ports[port]) for port in model_ports}
        # Take out the model from which training starts. The remaining ones are, for example, teachers.
        start_port = next((port for port in _START_PORTS if port in origin_by_port), None)
        start = origin_by_port.pop(start_port) if start_port else ""

        training_sources = self._trace_data(job, with_heldout=False)
        all_sources = self._trace_data(job, with_heldout=True)
        eval_sources = [name for name in all_sources if name not in training_sources]
        return TrainingOutline(
            method=name_method(self.kinds[job], self.jobs[job]["config"]),
            model=self._name_origin(start),
            is_later_stage=start in self.jobs and self.kinds[start].is_training,
            data=[url for name in training_sources for url in self.inputs.get(name, ())],
            eval_data=[url for name in eval_sources for url in self.inputs.get(name, ())],
            other_models={port: self._name_origin(origin) for port, origin in origin_by_port.items()},
            data_jobs=[name for name in all_sources if name in self.jobs],
        )

    def _is_model(self, job: str, port: str) -> bool:
        """Return whether an input port of a job carries a model or a tokenizer rather than data."""
        parent, _, parent_port = self.jobs[job]["inputs"][port].partition(".")
        is_weights = parent in self.kinds and self.kinds[parent].find_content(parent_port) == "weights"
        return is_weights or port in _MODEL_PORTS

    def _find_origin(self, source: str) -> str:
        """Return the recipe input or job that some weights come from, skipping imports and conversions."""
        name = source.partition(".")[0]
        if name not in self.jobs or self.kinds[name].is_training:
            return name
        ports = self.jobs[name]["inputs"]
        return next((self._find_origin(ports[port]) for port in _START_PORTS if port in ports), name)

    def _name_origin(self, origin: str) -> str:
        if origin in self.jobs:
            return f"job {origin}"
        return ", ".join(map(name_model, self.inputs.get(origin, ())))

    def _trace_data(self, job: str, *, with_heldout: bool) -> list[str]:
        """Return the jobs and the inputs from which a job's data comes, the nearest first."""
        # When training from scratch, the tokenizer is part of the experiment. A later stage only inherits it.
        is_from_scratch = not any(port in self.jobs[job]["inputs"] for port in _START_PORTS)
        found = [job]
        # Breadth-first search: `found` grows while the loop runs.
        for name in found:
            for port, source in self.jobs.get(name, {}).get("inputs", {}).items():
                parent = source.partition(".")[0]
                is_heldout = "heldout" in port or port == "items"
                is_tokenizer_job = parent in self.kinds and self.kinds[parent].role == "tokenizer"
                is_data = (is_tokenizer_job and is_from_scratch) or not self._is_model(name, port)
                if is_data and parent not in found and (with_heldout or not is_heldout):
                    found.append(parent)
        return found[1:]


def name_method(kind: JobKind, config: Mapping[str, Any]) -> str:
    """Return the display name of a training job's method.

    >>> name_method(JobKind(role="dpo"), {"loss": "kto", "lora": {"rank": 8}})
    'KTO with LoRA'
    """
    options = kind.select_options(config)
    method = _METHODS.get(kind.role, "custom training")
    if kind.role == "dpo":
        method = PREFERENCE_METHODS.get(str(options.get("loss")), "DPO")
    elif kind.role == "reinforcement":
        algorithm = str(options.get("method", "RL"))
        method = "on-policy distillation" if algorithm == "distill" else algorithm.upper()
    if not isinstance(options.get("lora"), Mapping):
        return method
    return f"{method} with QLoRA" if options.get("nf4") else f"{method} with LoRA"


def name_model(url: str) -> str:
    """Return a short name for a model: its Hub id, the run that made it, or its folder or file name.

    >>> name_model("hf://team/small@abc"), name_model("/runs/sft:train.checkpoint")
    ('team/small', 'sft')
    """
    if match := _HUB_MODEL.match(url):
        return match[1] or f"{match[2]}/{match[3]}"
    return (find_run(url) or url).rstrip("/").rpartition("/")[2]
