"""The keys of ``--set``.

schema           the JSON schema of a config class
walking          the keys of a schema, given the values that are written
options          those of a recipe's jobs
standard         the options that have one name in every recipe
outline          finds their keys in a recipe
short            completes a short key
block_defaults   the defaults that a new run gives its blocks
written          whether the user has written the value of a key
"""

__all__: list[str] = []
