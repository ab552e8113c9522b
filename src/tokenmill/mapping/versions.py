"""The parts of a function's digest, which explain why it counts as changed."""

import json
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.mapping.batches import FORMAT
from tokenmill.storage.names import PICKLES

__all__: list[str] = []

SHORT_DIGITS = 8
"""The length of a digest in messages and in the name of a run."""
_MAX_NAMED = 5


@dataclass(frozen=True, kw_only=True)
class FunctionParts:
    """The content of ``pickles/DIGEST.parts.json``."""

    format: int = FORMAT
    digests: dict[str, str] = field(default_factory=dict)
    """By a phrase such as "the variable SCALE of work", as they were at the first call."""
    definitions: dict[str, str] = field(default_factory=dict)
    """The names of the script's classes and functions, by each digest that they have had in this version."""

    def name_changes(self, earlier: "FunctionParts") -> str:
        """Return the parts that both have with different values; empty if there are none."""
        names = [name for name, digest in self.digests.items() if earlier.digests.get(name, digest) != digest]
        more = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
        return ", ".join(names[:_MAX_NAMED]) + more


def read_parts(run_url: str, function_digest: str) -> FunctionParts:
    """Return the parts of a stored function; those of release 0.6 have none."""
    url = _parts_url(run_url, function_digest)
    return FunctionParts(**storage.read_json(url)) if storage.exists(url) else FunctionParts()


def save_parts(run_url: str, function_digest: str, parts: FunctionParts) -> None:
    """Add to the stored parts those that they lack."""
    first = read_parts(run_url, function_digest)
    both = FunctionParts(
        digests=parts.digests | first.digests, definitions=parts.definitions | first.definitions
    )
    if both != first:  # file names need not be UTF-8
        storage.write_atomic(_parts_url(run_url, function_digest), json.dumps(vars(both)).encode())


def _parts_url(run_url: str, function_digest: str) -> str:
    return storage.join(run_url, PICKLES, f"{function_digest}.parts.json")
