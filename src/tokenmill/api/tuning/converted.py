"""Recognize a chat model that a run has made without training, such as by merging an adapter.

``api.driving`` uses this to choose the next command that it suggests at the end of a run.
"""

import contextlib
from typing import TYPE_CHECKING

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.reading import read_run

if TYPE_CHECKING:
    from tokenmill.models.tuning import Tuning
    from tokenmill.run_folder.files.checkpoint_index import State


def has_converted_chat_model(run_dir: str) -> bool:
    """Return whether a run's model is a chat model that comes from a conversion or a merge."""
    with contextlib.suppress(TokenmillError):  # only a hint in the output depends on the answer
        kinds = read_kinds(read_run(run_dir))
        jobs = [name for name, kind in kinds.items() if kind.is_built_in_for("conversion", "average")]
        if jobs:
            from tokenmill.inference.resolving import resolve_model  # deferred: few recipes get here

            model = resolve_model(run_dir)
            if model.job in jobs and not _is_only_pretrained(model.state, model.tuning):
                return bool(model.load_tokenizer().special.chat_template)
    return False


def _is_only_pretrained(state: "State | None", history: "Tuning") -> bool:
    """Return whether all of a model's weights come from pretraining, which teaches no chat template."""
    # An imported GGUF file has no fine-tuning history either, but only a pretraining config has a data
    # mixture.
    if state is None or "mixture" not in state.extra.get("config", {}):
        return False
    if history.stages or history.base_name:
        return False
    return all(_is_only_pretrained(state, part.history) for part in history.merge_of)
