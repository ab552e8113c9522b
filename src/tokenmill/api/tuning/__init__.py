"""Steps before a fine-tuning starts: ``row_checks`` reads its rows, and ``threads`` gives it cores."""

__all__: list[str] = []
