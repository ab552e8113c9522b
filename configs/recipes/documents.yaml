# Data: A clean, deduplicated corpus from any folder
#
# Reads PDF, Office files, EPUB, e-mail, HTML, Markdown, plain text, and tables with a column `text`, in any language.
# Extracts the main text of pages, repairs garbled characters, and drops repetitive documents and near-duplicates.
# Files that cannot be read are skipped and named (docs/reference/input-files.md).
#
#     tokenmill run documents --data sample://pages
#
# - The corpus as one file: --output corpus.parquet
# - Only some languages: --language de,en
# - Tables with different columns: --data 'news.csv#text=body' 'faq.jsonl#text=answer'
# - Clean and tokenize too: --remove-pii --evaluation-sets exam.jsonl --vocab-size 32000
# - A filter of your own: --filter rules.py:judge
# - Add another month: --earlier runs/january
name: documents

language: null  # all languages; or only one, or a list: de, [de, en, zh]

inputs:
  documents: null  # files or folders; try sample://pages
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  # For decontamination, suites or benchmarks by name, or files: documents that hold an item are dropped.
  evaluation_sets: []
  # Tokenize with a tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub.
  tokenizer: []
  # Finished runs of earlier data: their documents, tokenizer and removals count here too
  # (docs/reference/deduplication.md).
  earlier: []

options:
  - language
  - text-column
  - filter
  - name: where
    key: jobs.where.config.blocks.where.condition
    help: Keep only the rows that meet a condition, such as "score >= 3".
  - {name: threshold, key: jobs.clusters.config.threshold, help: Lowest Jaccard similarity of duplicates.}
  - name: remove-pii
    set: {jobs.pii.when: true}
    help: Replace e-mail addresses, phone numbers and the like in all columns. Drop documents that have them in code.
  - name: table-cells
    set:
      jobs.clean.config.blocks.extract.table_cells: true
      jobs.clean.config.blocks.ftfy.unescape_in_cells: true
    help: Take the cells of tables for HTML. Extract the text of pages in them, and decode entities.
  - name: vocab-size
    key: jobs.tokenizer.config.vocab_size
    help: Train a tokenizer of this size, and tokenize with it.
  - validation-share

jobs:
  # Only this job opens the files, so each is converted once.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config:
      reader: {input_kind: documents}
      blocks:
        # A table's cell may quote HTML as source code.
        - {kind: extract, extractor: fast, only_html: true, table_cells: false}
        - {kind: ftfy, unescape_in_cells: false}
        - {kind: language, languages: []}
        - kind: gopher_repetition
          max_duplicate_lines: 0.6
          max_duplicate_paragraphs: 0.6
          max_duplicate_line_characters: 0.5
          max_duplicate_paragraph_characters: 0.5
          top_ngrams: []  # a text of one sentence is mostly its longest n-gram
          duplicate_ngrams: [[5, 0.6], [10, 0.5]]

  # Before deduplication, so that a row which is not wanted cannot displace its copy.
  where:
    when: jobs.where.config.blocks.where.condition
    entry: tokenmill.data.pipeline.run
    inputs: {documents: clean.documents}
    config:
      blocks:
        - {kind: where, condition: ""}

  # MinHash deduplication: keeps the first of each group of near-duplicates.
  clusters:
    entry: tokenmill.data.dedup.minhash.run_together
    inputs: {documents: where.documents}
    config: {save_signatures: true, priority: {first: true}}
    layout: gang
    resources: {tasks: 1}
    keep: [signatures]  # also under --release, since a later run is compared with them
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: where.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  # The remaining steps are those of `web`. Personal data is replaced after MinHash, so that the signatures are of
  # the original text, as are those of a later run.
  pii:
    extends: web.clean
    when: false
    config: {writer: "${jobs.dedup.config.writer:-{}}"}  # follows --output-format
  items:
    extends: web.items
    when: inputs.evaluation_sets
  decontaminate:
    extends: web.decontaminate
    when: inputs.evaluation_sets
    inputs: {documents: pii.documents}
    config: {writer: "${jobs.dedup.config.writer:-{}}"}
  tokenizer:
    extends: web.tokenizer
    when: [inputs.tokenizer, jobs.tokenizer.config.vocab_size]
    config: {vocab_size: 0}
  tokens:
    extends: web.tokens
    when: ${jobs.tokenizer.when}
