"""Write the advice for a missing recipe input: its flag, what the flag takes, and a sample to try.

``recipes.building`` and the budget put these texts into their errors.
"""

from collections.abc import Mapping
from typing import Any

from tokenmill.executors.references.finder import format_flag
from tokenmill.recipes.draft import RecipeDraft
from tokenmill.recipes.given_tokenizer import PREFIX
from tokenmill.run_folder.jobs.ports import NAMED_INPUTS, TOKENIZER_INPUTS
from tokenmill.run_folder.listing import samples

_SAMPLES_OF_ROWS = {"conversations": "chat", "preferences": "preferences", "prompts": "maths"}


def describe_inputs(draft: RecipeDraft) -> dict[str, str]:
    """Return the advice on how to give each input of a recipe, by the input's name as the user knows it."""
    return {source.removeprefix(PREFIX): _describe_input(draft, source) for source in draft.inputs}


def find_sample(draft: RecipeDraft, source: str) -> str:
    """Return a ``sample://NAME`` that suits the jobs that read a recipe input, or "" if there is none."""
    for job, key in _list_readers(draft, source):
        config = draft.jobs[job].get("config")
        if name := _choose_sample(key, config if isinstance(config, Mapping) else {}):
            return samples.SCHEME + name
    return ""


def _choose_sample(key: str, config: Mapping[str, Any]) -> str:
    """Return the name of the sample that suits a job's input ``key``, or "" if there is none."""
    if key == "items":
        return "items"
    if key == "rows":
        name = _SAMPLES_OF_ROWS.get(str(config.get("kind", "conversations")), "")
        # The sample "maths" is offered only to a job that takes its prompts from the column `question`.
        reads_questions = config.get("columns") == {"prompt": "question"}
        return "chat" if name == "maths" and not reads_questions else name
    blocks = config.get("blocks")
    if key not in ("source", "documents") or not isinstance(blocks, list):
        return ""
    extracts = any(isinstance(block, Mapping) and block.get("kind") == "extract" for block in blocks)
    return "pages" if extracts else ""


def _list_readers(draft: RecipeDraft, source: str) -> list[tuple[str, str]]:
    return [(job, key) for job in draft.jobs for key, read in draft.inputs_of(job).items() if read == source]


def _describe_input(draft: RecipeDraft, source: str) -> str:
    name = "data" if source == draft.data_input else source.removeprefix(PREFIX)
    keys = {key for _, key in _list_readers(draft, source)}
    if keys.intersection(TOKENIZER_INPUTS):
        return f"{format_flag(name, 'NAME')} (a model on the Hub, a tokenizer.json, or the folder of a run)"
    if keys.intersection(NAMED_INPUTS):
        return f"{format_flag(name, 'NAME')} (OWNER/NAME on the Hub, or the folder of a model or of a run)"
    if keys & {"tokens", "heldout"}:
        return f"{format_flag(name, 'PATH')} (token shards, or the folder of a run of `tokens` or `web`)"
    fix = f"{format_flag(name, 'PATH')} (a file, a folder, a glob, a run, or OWNER/NAME on the Hub)"
    sample = find_sample(draft, source)
    return f"{fix}; to try the recipe: {format_flag(name, sample)}" if sample else fix
