"""The flags of a command that decide how a changed training job may continue."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class BranchOptions:
    """Options of a command that chooses the checkpoint of a changed training job."""

    is_dry_run: bool = False
    """Whether to ask no question, and to protect no checkpoint from deletion."""
    may_restart: bool = False
    """Whether a job that cannot continue starts over without a question (``--use-new-inputs``)."""
    keeps_old: bool = False
    """Whether token shards of the earlier sizes at a new path count as moved (``--keep-old-inputs``).

    The flag also accepts a new order of the text, in which some of it is read again.
    """
