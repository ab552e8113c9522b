"""Count the facts for the EU's public summary of training content, from what a model was trained on.

``tokenmill training-summary`` calls this package. ``lineage`` finds the training jobs that made the model.
For pretraining, ``samples`` counts the tokens read from each document of each shard, ``attribution`` traces
these documents to their files, and ``metadata`` reads their language, date and opt-outs. ``tuning`` counts
the examples of fine-tuning jobs.

``datasets`` and ``measures`` describe the jobs and filters that the data passed, and ``removals`` the
documents that were removed. The sums go into a ``tally``, from which ``facts`` builds the result and
``markdown`` the draft.

No token is read, and no job's folder is written to. ``steps`` has the stages of the counting that can run
as jobs.

>>> from tokenmill.api.training_summary.facts import count_listed_domains
>>> count_listed_domains(50_000, is_sme=False), count_listed_domains(50_000, is_sme=True)
(5000, 1000)
"""
