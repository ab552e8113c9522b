"""Steps around a fine-tuning.

``row_checks`` reads its rows, ``threads`` gives it cores, and ``converted`` recognizes a merged chat model.
"""

__all__: list[str] = []
