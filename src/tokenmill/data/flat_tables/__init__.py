"""Rows as one flat file for other programs, with a column for each of the user's columns.

    rows ─▶ survey (names and types) ─▶ writing ─▶ CSV, TSV, JSON lines
                                           ├─▶ parquet
                                           └─▶ workbook

The rows are read more than once, and never held in memory.

>>> from tokenmill.data.flat_tables.formulas import escape_formula
>>> escape_formula("=1+1"), escape_formula("-5")
("'=1+1", '-5')
"""

__all__: list[str] = []
