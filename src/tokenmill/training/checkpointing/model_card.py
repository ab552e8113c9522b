"""The card of an exported model, as the Hugging Face Hub shows it (huggingface.co/docs/hub/model-cards).

It is made of what the checkpoint records of its fine-tuning. The rows, the held-out answers, the system
prompt and the folders of this machine stay out of it, because a card gets published.
"""

import contextlib
import json
import re
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from tokenmill import __version__, storage
from tokenmill.checkpoint_index import ORIGIN_KEY, TUNING_KEY, State
from tokenmill.errors import TokenmillError
from tokenmill.html.markdown import escape_markdown, read_front_matter, write_front_matter
from tokenmill.models.transformer_config import TransformerConfig

__all__: list[str] = []

CARD_NAME = "README.md"
PLACE = "PATH_OF_THIS_FOLDER"
"""Placeholder for the model in a card's code; an upload replaces it by the name of the repository."""
_HUB_NAME = re.compile(r"\w[\w.-]*/[\w.-]+")
_CITATION = f"""Made with tokenmill {__version__}.

```bibtex
@software{{tokenmill,
  title = {{tokenmill}},
  author = {{{{The tokenmill project}}}},
  version = {{{__version__}}}
}}
```"""


def read_tuning(extra: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return what a checkpoint's ``extra`` records of its fine-tuning; of an import only the ``base``."""
    if ORIGIN_KEY in extra:
        return {"base": extra[ORIGIN_KEY]}
    return extra.get(TUNING_KEY) or {}


def build_card(summary: str, usage: str, metadata: Mapping[str, Any], tuning: Mapping[str, Any]) -> bytes:
    """Return a ``README.md``.

    Args:
        summary: its first paragraph, in Markdown.
        usage: code that loads the model, in Markdown.
        metadata: the front matter, to which base model and licence are added.
        tuning: as from ``read_tuning``; any key may be missing.
    """
    base = tuning.get("base") or {}
    name = str(base.get("name") or "")
    licence = _read_licence(name, str(base.get("revision") or ""))
    front = dict(metadata)
    if _HUB_NAME.fullmatch(name):  # the Hub refuses a card whose base_model is a path
        front["base_model"] = name
    sections = {
        "Use": usage,
        "Origin": _describe_origin(tuning, licence),
        "Options": _list_options(tuning.get("options") or {}),
        "Result": _describe_result(tuning),
        "Citation": _CITATION,
    }
    parts = [write_front_matter(front | licence), summary]
    parts += [f"## {title}\n\n{text}" for title, text in sections.items() if text]
    return ("\n\n".join(parts) + "\n").encode()


def describe_size(state: State, seq_len: int) -> str:
    """Return the first sentence of a whole model's card."""
    millions = TransformerConfig(**state.model).num_parameters / 1e6
    return f"A language model of {millions:,.1f} million parameters that reads up to {seq_len:,} tokens."


def describe_use(*, is_chat: bool) -> str:
    """Return the code with which transformers generates by a folder's model."""
    prompt = '[{"role": "user", "content": "Who are you?"}]' if is_chat else '"Once upon a time"'
    return f"""```python
from transformers import pipeline

write = pipeline("text-generation", "{PLACE}")
print(write({prompt})[0]["generated_text"])
```"""


def _read_licence(name: str, revision: str) -> dict[str, str]:
    """Return the licence's keys in the card of a base model that is on this machine; no request is sent."""
    card = b""
    is_on_hub = bool(_HUB_NAME.fullmatch(name))
    front: Mapping[str, Any] = {}
    # A task may lack fsspec and PyYAML. The card then says that the licence is not known.
    with contextlib.suppress(TokenmillError, ModuleNotFoundError):
        from tokenmill.object_store import hub

        if is_on_hub and (path := hub.cached_file(f"hf://{name}@{revision or 'main'}/README.md")):
            card = storage.read_bytes(path)
        elif PurePath(name).is_absolute():
            card = storage.read_bytes(storage.join(name, "README.md"))
        front = read_front_matter(card.decode("utf-8-sig", errors="replace"))
    keys = ("license", "license_name", "license_link")
    licence = {key: front[key] for key in keys if isinstance(front.get(key), str)}
    link = licence.get("license_link", "")
    if link and "://" not in link:  # a file of the base model, which the export lacks
        del licence["license_link"]
        if is_on_hub:
            licence["license_link"] = f"https://huggingface.co/{name}/blob/{revision}/{link}"
    return licence


def _describe_origin(tuning: Mapping[str, Any], licence: Mapping[str, str]) -> str:
    facts = {}
    base = tuning.get("base") or {}
    if name := str(base.get("name") or ""):
        facts["Base model"] = name if _HUB_NAME.fullmatch(name) else PurePath(name).name
        if base.get("revision"):
            facts["Base model"] += f", revision {base['revision']}"
        facts["Licence of the base model"] = (
            licence.get("license_name") or licence.get("license") or "not known; see that model's card"
        )
    if tuning.get("method"):
        facts["Method"] = str(tuning["method"])
    if tuning.get("data"):
        facts["Data"] = ", ".join(PurePath(str(each)).name for each in tuning["data"])
    if tuning.get("num_rows"):
        facts["Rows"] = f"{tuning['num_rows']:,}"
    return "\n".join(f"- {key}: {escape_markdown(text)}" for key, text in facts.items())


def _list_options(options: Mapping[str, Any]) -> str:
    rows = []
    for name, value in options.items():
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        rows.append(f"| {escape_markdown(name)} | {escape_markdown(text)} |")
    return "\n".join(["| option | value |", "|---|---|", *rows]) if rows else ""


def _describe_result(tuning: Mapping[str, Any]) -> str:
    paragraphs = [escape_markdown(str(tuning.get("verdict") or ""))]
    heldout = tuning.get("heldout") or {}
    if heldout.get("before") is not None and heldout.get("after") is not None:
        metric = escape_markdown(str(heldout.get("metric") or "score"))
        text = f"Held-out {metric}: {heldout['before']:.4g} before, {heldout['after']:.4g} after"
        if heldout.get("num_rows"):
            text += f"; rows: {heldout['num_rows']:,}"
        interval = heldout.get("interval")
        if interval and None not in interval:
            text += f"; interval of the change: {interval[0]:+.3g} to {interval[1]:+.3g}"
        paragraphs.append(f"{text}. This was measured before the export, and so before any rounding.")
    return "\n\n".join(filter(None, paragraphs))
