"""Records the parts of a mapped function's digest, to explain why the function counts as changed.

A function's digest covers many parts, such as the variables that it uses. ``tokenmill.map`` stores a digest
of each part in the run folder. When a later call has a different digest, it can then name the parts that
differ.
"""

import json
from dataclasses import dataclass, field

from tokenmill import storage
from tokenmill.mapping.batches import FORMAT
from tokenmill.storage.names import PICKLES

SHORT_DIGITS = 8
"""Number of a digest's digits that are shown in messages and in the name of a run."""
_MAX_NAMED = 5


@dataclass(frozen=True, kw_only=True)
class FunctionParts:
    """The digests of the parts of one function, as stored in ``pickles/DIGEST.parts.json``."""

    format: int = FORMAT
    digests: dict[str, str] = field(default_factory=dict)
    """Each part's digest at the first call, keyed by a phrase such as "the variable SCALE of work"."""
    definitions: dict[str, str] = field(default_factory=dict)
    """The names of the script's classes and functions, keyed by every digest they had in this version."""

    def name_changes(self, earlier: "FunctionParts") -> str:
        """Return the names of the parts that differ from ``earlier``, as text for a message.

        Only parts that both versions have are compared. The text is empty if none differ.
        """
        names = [name for name, digest in self.digests.items() if earlier.digests.get(name, digest) != digest]
        suffix = f" and {len(names) - _MAX_NAMED:,} more" if len(names) > _MAX_NAMED else ""
        return ", ".join(names[:_MAX_NAMED]) + suffix


def read_parts(run_url: str, function_digest: str) -> FunctionParts:
    """Read the stored parts of a function. They are empty for a function that was stored without them."""
    url = _parts_url(run_url, function_digest)
    return FunctionParts(**storage.read_json(url)) if storage.exists(url) else FunctionParts()


def save_parts(run_url: str, function_digest: str, parts: FunctionParts) -> None:
    """Add new parts to a function's stored parts, keeping the values that are already stored."""
    stored = read_parts(run_url, function_digest)
    merged = FunctionParts(
        digests=parts.digests | stored.digests, definitions=parts.definitions | stored.definitions
    )
    if merged != stored:
        # Use json.dumps, which also escapes file names that are not valid UTF-8.
        storage.write_atomic(_parts_url(run_url, function_digest), json.dumps(vars(merged)).encode())


def _parts_url(run_url: str, function_digest: str) -> str:
    return storage.join(run_url, PICKLES, f"{function_digest}.parts.json")
