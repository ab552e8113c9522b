"""Write rows as a flat table for other programs, with the columns that the user's input had.

    shard ─▶ batches ─▶ survey ─┐                      ┌─▶ delimited (CSV, TSV), json_lines
    shard ─▶ batches ─▶ survey ─┴─▶ plan of columns ─▶ ┼─▶ parquet
                                                       └─▶ workbook

A first pass, the *survey*, finds the columns and their types. Each format then converts the batches of a
shard to a *part*, and joins parts into a file. ``writing`` joins the parts of all shards for ``--output``,
while the recipe ``publish`` writes a file for each of its shards. ``stored_rows`` divides a run's documents
into shards, and ``shards`` spreads them over processes.

>>> from tokenmill.data.flat_tables.writing import find_format
>>> find_format("rows.CSV"), find_format("rows.jsonl.gz")
('csv', 'jsonl.gz')
"""
