"""Search the data that models were trained on for the items of an evaluation.

    history    before the run: the stages of each model's training, and what has no record
    listing    a job: the files that each stage has read, and which of their documents
    search     a sharded job: decodes these documents, and matches them against the items
    examples   the text of a fine-tuning example, and the row that it was made from

The search reads token shards and example files, not the documents before them. They hold exactly what the
model was given, after filters, truncation and the validation split. ``training_summary`` replays the order of
training, and ``evaluation.clean`` turns the matches into scores.

>>> from tokenmill.api.training_search.search import find_share
>>> find_share([10, 30], shard=1, num_shards=2)
{1: range(10, 30)}
"""
