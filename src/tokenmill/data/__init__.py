"""Data processing: from crawl archives to clean, deduplicated, tokenized documents.

    WARC ─readers─> HTML ─extract─> documents ─filters─> documents ─dedup─> documents ─tokenize─> ids
                                        │                    │                  │
                                        └───────────> rejected, with a reason <─┘

Jobs exchange files in the documents format (``document``). A *block* transforms or filters documents, and a
*pipeline* applies blocks in order. The following lists go roughly from the jobs down to the modules that they
build on. The order is a guide for reading, and some imports go the other way.

Entry functions, which recipes name as jobs:

    pipeline, fineweb2       pass documents through blocks, which builtin_blocks lists
    dataset_folder           export for Hugging Face's ``datasets``
    flat_tables/             rows as one CSV, Excel, JSON lines or Parquet file, with the user's columns
    publishing/              writes a dataset card, and publishes the dataset to a folder or the Hub
    removal/                 removes documents from a finished run
    trained/                 trains the models of filters
    selection/               quality buckets, upsampling, topic clusters, prompts for synthetic text
    dedup/                   removal of duplicates
    decontaminate_jobs       removal of benchmark items
    stats/, inspect/         corpus statistics, search and HTML views
    text_index, tokenize     an index for tokenizing on the fly, or token shards
    vocabulary/, code/       training of a tokenizer; whole repositories as documents
    consent/, url_jobs       indexes of robots.txt and of blocklists
    fetch                    copies of remote input, for nodes without internet

Reading, writing and blocks:

    block_runner             runs blocks over the documents of a shard; block_report shows what they did
    rows, readers, writers   read and write files, as unchanged rows or as documents
    removal_rules/           keeps removed documents out of every job
    extract, decontaminate   the blocks that extract the main text of a page, and that find benchmark items
    source_files/, wiki/     the readers of source code and of Wikipedia
    contamination/           scores how much of a benchmark item a text holds
    multilingual/            names of languages
    filters/                 blocks that drop or edit documents
    classifiers/             the models that filters run

Foundations:

    formats/                 parsers: web archives, JSON lines, Parquet, CSV, text
    terms_of_use/            opt-outs and licences of pages
    extraction/              the text of HTML, PDF and office files
    words/, text/            word splitting and normalisation; characters and encodings
    datatrove_blocks/        faster word splitting for the blocks of a datatrove script
    heldout, user_values     the choice of held-out documents; the columns that a removal and a search read
    guard, batches           process documents in batches; skip and report a document that fails
    document_sources         gives each document its source, and counts documents by source
    document, row_layout     the document class, and where a document stores the columns of its source row
    table_rows               distinguishes the rows of tables from pages
    row_text                 writes a changed text back into the columns that it was joined from

>>> from tokenmill.data.document import Document, to_line
>>> to_line(Document(id="a", text="A text.")).decode().strip()
'{"id":"a","metadata":{},"text":"A text.","url":""}'
"""
