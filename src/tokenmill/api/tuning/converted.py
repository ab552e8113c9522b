"""Recognize a chat model that a run has made without a training, such as by merging an adapter."""

import contextlib

from tokenmill.errors import TokenmillError
from tokenmill.run_folder.jobs.kinds import read_kinds
from tokenmill.run_folder.reading import read_run

__all__: list[str] = []


def has_converted_chat_model(run_dir: str) -> bool:
    """Return whether a run's model comes from a conversion or a merge, and has a chat template."""
    with contextlib.suppress(TokenmillError):  # only a hint depends on it
        kinds = read_kinds(read_run(run_dir))
        if jobs := [name for name, kind in kinds.items() if kind.is_built_in_for("conversion", "average")]:
            from tokenmill.inference.resolving import resolve_model  # deferred: few recipes get here

            model = resolve_model(run_dir, must_stay=True)
            return model.job in jobs and bool(model.load_tokenizer().special.chat_template)
    return False
