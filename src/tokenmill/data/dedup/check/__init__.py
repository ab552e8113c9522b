"""Check the candidates of MinHash, so that a document is dropped only if a kept one is similar enough.

    clusters ──> ngrams ─────────────────> matches ──────> filter
        │        per shard of input      ▲ per range of    per shard
        │                                │ clusters        of input
        └──────> links ──> earlier ngrams┘
                 only with an index of earlier documents

MinHash joins documents that share one band, and the clustering joins them transitively. So two members of a
cluster may have little in common, and the clusters only say which documents are worth comparing.

``ngrams`` reads the members again and stores their n-grams, made of the ``words`` that the check compares.
``matches`` decides which members are kept, with the kernel in ``greedy``. ``earlier`` finds the candidates
among the documents of earlier runs. The jobs exchange ``records``. Recipes do not name these jobs:
``recipes.corpus.duplicate_check`` adds them.
"""
