"""Features are found in the manual by the names that vLLM, TRL, Megatron-LM, lighteval and datatrove use."""

import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[1] / "docs"
TERMS = {
    "data": ["language identification", "quality filter", "decontamination"],
    "training": ["tensor parallelism", "learning rate", "gradient accumulation", "activation checkpointing"],
    "evaluation": ["few-shot", "log-likelihood"],
    "alignment": ["supervised fine-tuning", "chat template", "sequence packing"],
    "inference": [
        "structured outputs",
        "prefix caching",
        "draft tokens",
        "greedy decoding",
        "KV cache",
        "quantization",
    ],
    "SLURM": ["job array", "preemption"],
}


def headings_and_rows() -> str:
    """Headings and table rows of the manual in lower case, without code blocks and the style guide."""
    pages = [path.read_text("utf-8") for path in DOCS.glob("*.md") if path.name != "style.md"]
    prose = re.sub(r"(?ms)^```.*?^```", "", "\n".join(pages))
    return "\n".join(re.findall(r"(?m)^(?:#+|\|) .*", prose)).lower()


@pytest.mark.parametrize("term", [term for terms in TERMS.values() for term in terms])
def test_a_term_is_in_a_heading_or_table(term: str) -> None:
    found = term.lower() in headings_and_rows()
    assert found, f"no heading or table row of docs/*.md has {term!r}"
