"""Find, list and complete the keys that ``--set`` can change in a recipe.

schema           builds the JSON schema of a config class
walking          lists the keys of a schema, given the values that are written
options          lists the keys of a recipe's jobs
standard         the standard options, which have the same name in every recipe
outline          finds the keys of the standard options in a recipe
short            expands a short key to its full key
language_option  the error for ``--language`` in a recipe that lacks this option
block_defaults   the defaults that a new run gives its blocks
written          finds out whether the user has written the value of a key
"""

__all__: list[str] = []
