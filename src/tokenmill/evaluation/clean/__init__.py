"""Clean scores: a model's scores on the items that its training data does not hold.

    benchmark rows ──items──▶ index ──────────────────┐
                                                      ▼
    a model's history ──▶ what training has read ──▶ matches ──scores──▶ scores on the unseen items
                                 api.training_search                ▲
                                                       details of the evaluation

``tokenmill evaluate --clean-scores`` adds these jobs. ``records`` defines what they exchange, and ``table``
shows the result. An item is *seen* if a document or an example that the model was trained on holds it.

>>> from tokenmill.evaluation.clean.records import ModelSearch
>>> ModelSearch(not_searched=["the training data of team/small"]).is_seen("quiz", "7") is None
True
"""
