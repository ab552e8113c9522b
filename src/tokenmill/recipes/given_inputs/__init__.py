"""The recipe passes that turn the inputs that a user has typed into paths, URLs and results.

paths            expands ``~``, ``$VAR`` and the names of datasets
models           replaces a run folder with the run's model or tokenizer
token_shards     replaces a run folder with its token shards, held-out shards and vocabulary
heldout_rows     applies the validation rows of a fine-tuning job
heldout_splits   keeps a folder's test and validation splits out of the training data
prompt_column    chooses the column of a file of prompts
hints            says how to give an input that is missing
"""
