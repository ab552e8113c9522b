"""Data processing: from crawl archives to clean, deduplicated, tokenized documents.

    WARC ─readers─> HTML ─extract─> documents ─filters─> documents ─dedup─> documents ─tokenize─> ids
                                        │                    │                  │
                                        └───────────> rejected, with a reason <─┘

Jobs exchange files in the documents format (``document``).

    pipeline                 passes documents through blocks, from ``readers`` to ``writers``
    rows                     the same files as rows, with their cells unchanged
    row_layout               where a document keeps the cells of its row
    flat_tables/             rows as one CSV, Excel, JSON lines or Parquet file, with the user's columns
    formats/                 parsers: web archives, JSON lines, Parquet, CSV, text
    extract, extraction/     main text of HTML pages
    consent/                 opt-outs and licences of pages; robots.txt
    text/, words/            lines and characters; word splitting and normalisation
    datatrove_blocks/        faster word splitting for the blocks of a datatrove script
    filters/                 blocks that drop or edit documents
    trained/                 models behind trained filters, and the jobs that train them
    dedup/, decontaminate    removal of duplicates and of benchmark items
    stats/, inspect/         corpus statistics, search and HTML views
    selection/               quality buckets, upsampling, topic clusters, prompts for synthetic text
    tokenize, text_index     token shards, or an index for tokenizing on the fly
    tokenizer_training       from a sample of documents to a tokenizer
    heldout                  the choice of held-out documents
    removal/                 takes documents out of a finished run
    user_values              the columns that a removal and a search read, without our annotations
    fetch                    copies of remote input, for nodes without internet
    dataset_folder           export for Hugging Face's ``datasets``
    publishing/              its typed columns, its card, and its way to a folder or the Hub

>>> from tokenmill.data.document import Document, to_line
>>> to_line(Document(id="a", text="A text.")).decode().strip()
'{"id":"a","metadata":{},"text":"A text.","url":""}'
"""

__all__: list[str] = []
