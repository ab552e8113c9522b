"""DCLM's side of tools.compare.dclm; it runs in DCLM's checkout, with the language model as its argument."""

import functools
import importlib
import json
import sys
from pathlib import Path
from typing import Any

import fasttext
import yaml
from resiliparse.extract.html2text import extract_plain_text

CONFIG = Path("baselines/baselines_configs/dclm_baseline_refinedweb.yaml")
LANGUAGE_MODULE = "enrichers.language_id_enrichers"
MODULES = (
    "modifiers",
    "filters.content_filters",
    "filters.metadata_filters",
    "enrichers.enrichers",
    LANGUAGE_MODULE,
)
URL_STEPS = ("move_url_modifier", "url_substring_filter")


class LanguageModel:
    """A fastText model that is asked in batches, since its call for one text fails with NumPy 2."""

    def __init__(self) -> None:
        self._model = fasttext.load_model(sys.argv[1])

    def predict(self, text: str) -> tuple[Any, Any]:
        """Return the best label and its probability, each in a sequence."""
        labels, scores = self._model.predict([text])
        return labels[0], scores[0]


def load_steps() -> list[tuple[str, Any]]:
    """Return the name and the function of each step of DCLM's config."""
    sys.path[:1] = [str(Path.cwd()), str(Path.cwd() / "baselines")]
    modules = {name: vars(importlib.import_module(f"baselines.mappers.{name}")) for name in MODULES}
    modules[LANGUAGE_MODULE]["load_fasttext_model"] = LanguageModel
    is_factory = importlib.import_module("core.factory_utils").is_factory
    steps = []
    for options in yaml.safe_load(CONFIG.read_text())[0]["steps"]:
        name = options.pop("func")
        if name not in URL_STEPS:
            function = next(module[name] for module in modules.values() if name in module)
            step = functools.partial(function, **options)
            steps.append((name, step() if is_factory(function) else step))
    return steps


def judge(html: str, steps: list[tuple[str, Any]]) -> dict[str, str]:
    """Return the text of a page after all steps, or the step that drops it."""
    pages = [{"text": extract_plain_text(html, main_content=True)}]
    for name, step in steps:
        pages = step(pages[0])
        if not pages:
            return {"dropped_by": name}
    return {"text": pages[0]["text"]}


if __name__ == "__main__":
    loaded = load_steps()
    print(json.dumps({url: judge(html, loaded) for url, html in json.load(sys.stdin).items()}))
