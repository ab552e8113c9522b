"""Features are found in the manual by the names that vLLM, TRL, Megatron-LM, lighteval and datatrove use."""

import re
from pathlib import Path

import pytest
from tools.lib.manual_pages import list_written_pages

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
    """Headings and table rows of the written pages that the search covers, in lower case."""
    pages = [
        path.read_text("utf-8") for path in list_written_pages(DOCS) if path.parent.name != "development"
    ]
    prose = re.sub(r"(?ms)^```.*?^```", "", "\n".join(pages))
    return "\n".join(re.findall(r"(?m)^(?:#+|\|) .*", prose)).lower()


@pytest.mark.parametrize("term", [term for terms in TERMS.values() for term in terms])
def test_a_term_is_in_a_heading_or_table(term: str) -> None:
    found = term.lower() in headings_and_rows()
    assert found, f"no heading or table row of the guide or the written reference has {term!r}"
