# End to end: A small language model from your own documents
#
# Cleans the documents, then trains a tokenizer and a model; all sizes follow from the documents and the machine.
# Documents are JSON lines, CSV, Parquet, plain text, Markdown, PDF, Office files, EPUB, e-mail, HTML, WARC or
# Wikipedia's dumps, in any language. A folder's other files are skipped and named.
# A few dozen pages are enough to see it work; a model that writes well takes some thousand pages. Without --minutes,
# training takes about ten minutes, whatever the machine.
#
#     tokenmill run own-model --data sample://pages --minutes 1
#
# - Your own documents: --data my-texts
# - A better model: --minutes 60
# - Texts under another key or column than `text`: --text-column content
name: own-model

language: null  # all languages; or only one, or a list: de, [de, en, zh]

inputs:
  documents: null  # files, folders or a data set on the Hub; try sample://pages
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  items: []        # a suite such as high-signal, benchmarks by name, or files of items
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [minutes, language, text-column, filter, vocab-size, seq-len, steps, lr, batch-size, report-to, seed]

jobs:
  # Drops only documents that are mostly repetition. Languages are annotated and counted; to keep one alone:
  # --language de
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents}
    config:
      blocks:
        - {kind: extract, extractor: fast, only_html: true}
        - {kind: ftfy}
        - {kind: language, languages: []}
        - kind: gopher_repetition
          max_duplicate_lines: 0.6
          max_duplicate_paragraphs: 0.6
          max_duplicate_line_characters: 0.5
          max_duplicate_paragraph_characters: 0.5
          top_ngrams: []  # a text of one sentence is mostly its longest n-gram
          duplicate_ngrams: [[5, 0.6], [10, 0.5]]

  # MinHash deduplication: keeps one of each group of near-duplicates.
  clusters:
    entry: tokenmill.data.dedup.minhash.run_together
    inputs: {documents: clean.documents}
    layout: gang
    resources: {tasks: 1}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: clean.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  # Splits long documents, so that parts of a single book can be held out.
  parts:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: split, max_characters: 20_000}

  # The more compute, the larger the best vocabulary.
  vocabulary:
    entry: tokenmill.training.planning.sizing.run_vocabulary
    config: ${jobs.size.config}
    sharding: {mode: whole}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: dedup.documents, size: vocabulary.size}
    config: {vocab_size: 0, min_bytes_per_id: 256}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: parts.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.1}
    sharding: {over: documents}

  # Benchmarks this machine for a few seconds, and chooses model, batch, learning rates and steps.
  size:
    entry: tokenmill.training.planning.sizing.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    config: {minutes: 10}
    sharding: {mode: whole}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, size: size.size}
    layout: gang
    resources: {tasks: 1}

  # N-gram models of the same text show how much the model has learned.
  baseline:
    entry: tokenmill.evaluation.ngrams.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, metrics: train.metrics}
    sharding: {mode: whole}
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs:
      items: items
      checkpoint: train.checkpoint
      tokenizer: tokenizer.tokenizer
      heldout: tokens.heldout
    config: {max_heldout_documents: 100}
    sharding: {mode: whole}
  generate:
    entry: tokenmill.inference.writing.run
    inputs: {checkpoint: train.checkpoint, tokenizer: tokenizer.tokenizer}
    config:
      prompts: [""]  # an empty one begins a document
      num_samples: 4
      max_new_tokens: 100
      sampling: {temperature: 0.8, top_p: 0.95, seed: 1}
    sharding: {mode: whole}
