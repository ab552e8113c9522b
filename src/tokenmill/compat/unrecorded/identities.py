"""The one rule of a job's identity that goes by the name of its entry.

Released identities were computed with it, and they name the folders of jobs, so it can never change. A role
cannot take its place: a role needs an import of the entry, on which no identity may depend.
"""

__all__: list[str] = []


def ignores_diagnostic_options(entry: str) -> bool:
    """Return whether the identity of an entry's jobs leaves out the options that only diagnose."""
    return entry.startswith("tokenmill.alignment.")
