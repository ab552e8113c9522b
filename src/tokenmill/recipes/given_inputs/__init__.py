"""The first passes, which turn the inputs that a user has typed into paths, URLs and results.

paths          ``~``, ``$VAR`` and the names of data sets
models         the model or the tokenizer of a run in place of its folder
token_shards   the same for token shards, with their held-out shards and their vocabulary
hints          says how to give an input that is missing
"""

__all__: list[str] = []
