"""Build the model card (``README.md``) of an exported model for the Hugging Face Hub.

The exports of folders, GGUF files and adapters call this module. The card is made from what the checkpoint
records about its fine-tuning. Training rows, held-out answers, the system prompt and local paths are left
out, because a card gets published. The format is described at huggingface.co/docs/hub/model-cards.
"""

import contextlib
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any

from tokenmill import __version__, storage
from tokenmill.errors import TokenmillError
from tokenmill.models.transformer_config import TransformerConfig
from tokenmill.models.tuning import MergePart, Tuning, TuningStage
from tokenmill.run_folder.files.checkpoint_index import State
from tokenmill.run_folder.reporting.markdown import escape_markdown, read_front_matter, write_front_matter

CARD_NAME = "README.md"
PLACE = "PATH_OF_THIS_FOLDER"
"""Placeholder for the model's path in a card's code. An upload replaces it by the repository name."""
_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")
_CITATION = f"""Made with tokenmill {__version__}.

```bibtex
@software{{tokenmill,
  title = {{tokenmill}},
  author = {{{{The tokenmill project}}}},
  version = {{{__version__}}}
}}
```"""


def build_card(summary: str, usage: str, metadata: Mapping[str, Any], tuning: Tuning) -> bytes:
    """Return the contents of a model card.

    Args:
        summary: the card's first paragraph, in Markdown.
        usage: code that loads the model, in Markdown.
        metadata: the front matter, to which base model and licence are added. Keys set to None are left out.
        tuning: the model's training history.
    """
    licences = {base: _read_licence(*base) for base in tuning.list_bases()}  # by (name, revision)

    # The YAML front matter. The Hub refuses a card whose base_model is a path.
    front_matter = dict(metadata)
    hub_names = list(dict.fromkeys(name for name, _ in licences if _HUB_NAME.fullmatch(name)))
    if hub_names:
        front_matter.setdefault("base_model", hub_names if len(hub_names) > 1 else hub_names[0])
    if tuning.merge_of and not tuning.stages:
        front_matter["tags"] = [*front_matter.get("tags", ()), "merge"]
        summary += " It is a merge: the weighted mean of the models below."
    front_matter = {key: value for key, value in front_matter.items() if value is not None}

    # The sections, of which the empty ones are left out.
    public_history = tuning.without_private()
    sections = {
        "Use": usage,
        "Merged models": "\n".join(_list_merged_models(public_history.merge_of)),
        **_describe_history(public_history, _describe_bases(licences)),
        "Citation": _CITATION,
    }
    licence = _find_common_licence(list(licences.values())) if _has_all_bases(tuning) else {}
    parts = [write_front_matter(front_matter | licence), summary]
    parts += [f"## {title}\n\n{text}" for title, text in sections.items() if text]
    return ("\n\n".join(parts) + "\n").encode()


def describe_size(state: State, seq_len: int) -> str:
    """Return the first sentence of a full model's card, with its parameter count and context length."""
    config = TransformerConfig(**state.model)
    millions = (config.num_parameters - config.num_mtp_parameters) / 1e6  # as transformers counts them
    summary = f"A language model of {millions:,.1f} million parameters that reads up to {seq_len:,} tokens."
    if config.num_mtp_layers:
        summary += " It was trained with layers for multi-token prediction, which transformers does not load."
    return summary


def describe_use(*, is_chat: bool) -> str:
    """Return the card's example code, which generates text with the exported folder in transformers."""
    prompt = '[{"role": "user", "content": "Who are you?"}]' if is_chat else '"Once upon a time"'
    return f"""```python
from transformers import pipeline

write = pipeline("text-generation", "{PLACE}")
print(write({prompt})[0]["generated_text"])
```"""


def describe_prompt(tuning: Tuning, *, has_defaults: bool) -> str:
    """Return the card's paragraph on whether fine-tuning used a system prompt or template options.

    The text of the prompt is not included. Returns "" if neither was used.
    """
    parts = ["a system prompt"] if tuning.system_prompt else []
    if tuning.chat_template_kwargs:
        parts.append("template options")
    if not parts:
        return ""
    trained = f"\n\nThe model was trained with {' and '.join(parts)}"
    if has_defaults:
        return f"{trained}, which its chat template applies by default."
    return f"{trained}, which this export leaves out, so it may answer worse."


def _read_licence(name: str, revision: str) -> dict[str, str]:
    """Return the licence fields from a base model's card, if that card is on this machine.

    No network request is sent.
    """
    card = b""
    is_on_hub = bool(_HUB_NAME.fullmatch(name))
    front_matter: Mapping[str, Any] = {}
    # A task may lack fsspec and PyYAML. The card then says that the licence is not known.
    with contextlib.suppress(TokenmillError, ModuleNotFoundError):
        from tokenmill.storage import hub

        path = hub.cached_file(f"hf://{name}@{revision or 'main'}/README.md") if is_on_hub else None
        if path:
            card = storage.read_bytes(path)
        elif PurePath(name).is_absolute():
            card = storage.read_bytes(storage.join(name, "README.md"))
        front_matter = read_front_matter(card.decode("utf-8-sig", errors="replace"))
    keys = ("license", "license_name", "license_link")
    licence = {key: front_matter[key] for key in keys if isinstance(front_matter.get(key), str)}
    link = licence.get("license_link", "")
    if link and "://" not in link:  # a relative link to a file of the base model, which the export lacks
        del licence["license_link"]
        if is_on_hub:
            licence["license_link"] = f"https://huggingface.co/{name}/blob/{revision}/{link}"
    return licence


def _has_all_bases(tuning: Tuning) -> bool:
    """Return whether all base models of a model are known.

    A GGUF file or a continued pretraining run does not record its base model.
    """
    if tuning.merge_of:
        return all(_has_all_bases(part.history) for part in tuning.merge_of)
    return bool(tuning.base_name)


def _find_common_licence(licences: Sequence[dict[str, str]]) -> dict[str, str]:
    """Return the licence that all base models share.

    If they differ, return {} for the publisher to choose.
    """
    kinds = {(licence.get("license"), licence.get("license_name")) for licence in licences}
    return licences[0] if len(kinds) == 1 else {}


def _list_merged_models(parts: Sequence[MergePart]) -> Iterator[str]:
    """Yield a Markdown list item for each model of a merge, with nested items for nested merges."""
    for part in parts:
        text = part.history.describe() or "a model"
        if part.step:
            text += f", step {part.step:,}"
        if dataset_names := dict.fromkeys(name for stage in part.history.stages for name in stage.data):
            text += f"; data: {', '.join(dataset_names)}"
        for stage in part.history.stages:
            if stage.source_weights:
                text += f"; sources of {stage.method}: {_list_sources(stage)}"
        yield f"- {100 * part.share:.3g} %: {escape_markdown(text)}"
        yield from (f"  {line}" for line in _list_merged_models(part.history.merge_of))


def _describe_history(tuning: Tuning, bases: Mapping[str, str]) -> dict[str, str]:
    """Return the card's sections on the base models and the fine-tuning stages, by title."""
    facts = dict(bases)
    if tuning.merge_of and tuning.stages:
        facts["Trained from"] = "the weighted mean of the merged models"
    if len(tuning.stages) <= 1:
        stage = tuning.stages[0] if tuning.stages else TuningStage()
        return {
            "Origin": _list_facts(facts | _describe_stage(stage)),
            "Options": _list_options(stage.options),
            "Result": _describe_result(stage),
        }
    facts["Stages"] = ", then ".join(stage.method for stage in tuning.stages)
    if not tuning.has_all_stages:
        facts["Stages"] += "; any stages before these were not recorded"
    sections = {"Origin": _list_facts(facts)}
    for number, stage in enumerate(tuning.stages, start=1):
        parts = [_list_facts(_describe_stage(stage)), _list_options(stage.options), _describe_result(stage)]
        sections[f"Stage {number}"] = "\n\n".join(filter(None, parts))
    return sections


def _describe_bases(licences: Mapping[tuple[str, str], Mapping[str, str]]) -> dict[str, str]:
    """Return the card's facts on each base model and its licence, by label."""
    facts = {}
    for number, ((name, revision), licence) in enumerate(licences.items(), start=1):
        suffix = f" {number}" if len(licences) > 1 else ""
        shown = name if _HUB_NAME.fullmatch(name) else PurePath(name).name
        licence_name = licence.get("license_name") or licence.get("license")
        facts[f"Base model{suffix}"] = f"{shown}, revision {revision}" if revision else shown
        facts[f"Licence of the base model{suffix}"] = licence_name or "not known; see that model's card"
    return facts


def _describe_stage(stage: TuningStage) -> dict[str, str]:
    rows = f"{stage.num_rows:,}" if stage.num_rows else ""
    return {
        "Method": stage.method,
        "Data": ", ".join(stage.data),
        "Sources": _list_sources(stage),
        "Rows": rows,
    }


def _list_sources(stage: TuningStage) -> str:
    return ", ".join(f"{name} (weight {weight:g})" for name, weight in stage.source_weights.items())


def _list_facts(facts: Mapping[str, str]) -> str:
    return "\n".join(f"- {key}: {escape_markdown(text)}" for key, text in facts.items() if text)


def _list_options(options: Mapping[str, Any]) -> str:
    rows = []
    for name, value in options.items():
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        rows.append(f"| {escape_markdown(name)} | {escape_markdown(text)} |")
    return "\n".join(["| option | value |", "|---|---|", *rows]) if rows else ""


def _describe_result(stage: TuningStage) -> str:
    """Describe the result of one fine-tuning stage in Markdown.

    The text has the verdict on whether the model improved, the reasons to doubt it, and the held-out scores.
    """
    doubts = [doubt["text"] for doubt in stage.doubts if doubt["text"] not in stage.verdict]
    paragraphs = [
        escape_markdown(stage.verdict),
        "\n".join(f"- {escape_markdown(doubt)}" for doubt in doubts),
    ]
    heldout = stage.heldout
    if heldout.get("before") is not None and heldout.get("after") is not None:
        metric = escape_markdown(str(heldout.get("metric") or "score"))
        text = f"Held-out {metric}: {heldout['before']:.4g} before, {heldout['after']:.4g} after"
        if heldout.get("num_rows"):
            text += f"; rows: {heldout['num_rows']:,}"
        interval = heldout.get("interval")
        if interval and None not in interval:
            text += f"; interval of the change: {interval[0]:+.3g} to {interval[1]:+.3g}"
        # Some stored records have no ``outcome``. Their cards must stay the same, so they always
        # include the figures.
        figures = "" if stage.outcome and _repeats_verdict(stage) else f"{text}. "
        paragraphs.append(f"{figures}This was measured before the export, and so before any rounding.")
    return "\n\n".join(filter(None, paragraphs))


def _repeats_verdict(stage: TuningStage) -> bool:
    """Return whether a stage's verdict text already states the held-out scores.

    The scores may appear there as values or as counts of rows.
    """
    before = stage.heldout["before"]
    after = stage.heldout["after"]
    count = stage.heldout.get("num_rows") or 0
    forms = (f"{before:.3g} to {after:.3g} on", f"{before * count:,.0f} to {after * count:,.0f} of")
    return any(f"from {form} " in stage.verdict for form in forms)
