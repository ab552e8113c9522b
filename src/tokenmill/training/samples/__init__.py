"""Trace a training step back to its samples, their documents and their losses, and skip bad steps.

    step ──history──► sample indices ──corpus──► ids, documents ──losses──► the loss of each document
           └ starts: what the trainer records    └ decoding: finds the tokenizer in earlier jobs

``lookup`` combines these modules for ``tokenmill samples``. Only ``losses`` imports torch. Other modules:

    skipping                implements the options ``skip_steps`` and ``skip_samples``
    cuts, former, removed   handle shards from which ``tokenmill remove`` has taken documents
    positions               lets a training stage continue each source where its checkpoint left off
    sources                 finds the sources within an input

>>> from tokenmill.training.samples.skipping import SkippedData
>>> SkippedData.parse({"skip_steps": "50,60-62"}).holds(61, range(480, 488))
True
"""
