"""The rule for job identities that depends on the name of the job's entry function.

``run_folder.graph`` applies the rule when it hashes a job's options. Released versions computed identities
with it, and identities name the job folders, so the rule can never change. It cannot use the entry's declared
role instead: reading a role imports the entry, and an identity must not depend on an import.
"""


def ignores_diagnostic_options(entry: str) -> bool:
    """Return whether diagnostic options are excluded from the identity of an entry's jobs."""
    return entry.startswith("tokenmill.alignment.")
