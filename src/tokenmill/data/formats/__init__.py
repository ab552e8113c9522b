r"""The readers of input formats, which turn bytes into documents and count all other records.

    piece of a file ──┬─ lines ── jsonl, csv, text ──┐
                      ├─ columns: Parquet, Arrow ────┼── fields ──> Document
                      └─ arc ── warc ────────────────┘       └───> Account: skipped, broken, noted

A *piece* is the byte range of a file that one shard reads. ``tokenmill.data.readers`` chooses the format by
file name, and ``reading`` has the readers' config and shared logic.

``lines`` decompresses with ``containers`` and decodes with ``text_encoding``. Web archives pass through
``members`` (decompression), ``archives`` (records), ``bodies`` (HTTP) and ``text.encodings`` (charsets).
``tables`` writes Parquet and Arrow with ``column_types``. ``pdf`` reads PDF files, alone and in archives.
``xlsx`` gets its cells from ``sheets`` or ``stored_sheets``, and shares ``table_rows`` with ``csv``.
``text_cells`` finds the texts in a row's columns, and ``cell_tree`` divides them among the parts of a row.

>>> from tokenmill.data.formats.reading import find_text
>>> find_text({"page": {"parts": [{"text": "One."}, {"text": "Two."}]}}, "page.parts.text")
'One.\nTwo.'
>>> from tokenmill.data.formats.column_types import infer_type, merge_types
>>> merge_types(infer_type({"score": 1}), infer_type({"score": 0.5, "tags": ["a"]}))
{'score': 'float64', 'tags': ['string']}
"""
