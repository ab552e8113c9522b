# Edition 1 of web, for the runs that began with it (docs/reference/older-runs.md). Its jobs must not change.
name: web

inputs:
  crawl: null
  language_model: []
  url_lists: configs/data/url_lists
  evaluation_sets: []
  tokenizer: []

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  extract:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: page_language, model_path: "${inputs.language_model}", languages: [en]}
        - {kind: extract, extractor: fast}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
    sharding: {over: source}

  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      blocks:
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: c4_quality, terminal_punctuation: false}
        - {kind: fineweb_quality}

  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 14, rows_per_band: 8}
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
    inputs: {documents: filter.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: pii}

  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    config: {ngram_words: 12}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: clean.documents, index: items.index}
    sharding: {over: documents}

  measures:
    entry: tokenmill.data.stats.collect.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {tokenizer_input: tokenizer}
    sharding: {over: documents}
  statistics:
    entry: tokenmill.data.stats.collect.run_merge
    inputs: {tallies: measures.tallies}
    sharding: {mode: whole}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
