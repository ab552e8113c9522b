"""Record the draft of a recipe after each stage of loading, for ``tokenmill plan --show-recipe``.

One command may load a recipe several times: once for each member of a sweep, or once more for the saved
command of an existing run. The recorder therefore collects every load inside a ``with`` block, as
``warnings.catch_warnings`` collects warnings, and ``recipes.annotating`` picks the load of each job.
"""

import contextlib
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from tokenmill.recipes.draft import RecipeDraft
from tokenmill.run_folder.jobs.job import Recipe


@dataclass(frozen=True)
class StageTrace:
    """The intermediate results of one load of a recipe."""

    drafts: Sequence[RecipeDraft]
    """The draft as it was read with its overrides, and then the draft after each of ``STAGES``."""
    built: Recipe
    """The recipe that was built from the last draft, before any later adjustment."""


_traces: ContextVar[list[StageTrace] | None] = ContextVar("stage_traces", default=None)


@contextlib.contextmanager
def trace_stages() -> Iterator[list[StageTrace]]:
    """Yield a list that receives the trace of each recipe that this thread loads inside the block."""
    traces: list[StageTrace] = []
    token = _traces.set(traces)
    try:
        yield traces
    finally:
        _traces.reset(token)


def record_load(drafts: Sequence[RecipeDraft], built: Recipe) -> None:
    """Add a load to the enclosing ``trace_stages`` block, if there is one."""
    traces = _traces.get()
    if traces is not None:
        traces.append(StageTrace(drafts, built))
