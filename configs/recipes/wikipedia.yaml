# Data: Wikipedia's HTML or XML dump to token shards
#
# Reads the articles of a dump in any language, with their formulas, tables and code
# (docs/reference/code-and-wikipedia.md). The quality rules for web pages are left out: they are tuned for English,
# and would drop lists and short articles.
#
#     tokenmill run wikipedia --run-dir runs/wiki --data enwiki-latest-pages-articles-multistream.xml.bz2
name: wikipedia

inputs:
  dump: null  # an Enterprise snapshot or pages-articles, whole or in parts: a path, a glob or a list
  # For decontamination, suites or benchmarks by name, or files: articles that hold an item are dropped.
  evaluation_sets: []
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [filter, vocab-size, validation-share]

jobs:
  # Drops pages that are little more than columns of numbers.
  articles:
    entry: tokenmill.data.pipeline.run
    inputs: {source: dump}
    config:
      reader: {format: mediawiki}
      keep_structure: true
      blocks:
        - {kind: structure_quality, min_prose_share: 0.0}

  # Bots have written many articles that differ only in a name and some figures.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: articles.documents}
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: articles.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  # Many benchmarks quote Wikipedia.
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: dedup.documents, index: items.index}
    sharding: {over: documents}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config: {vocab_size: 32_000, digits: single}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
