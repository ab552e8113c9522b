# Edition 1 of dclm, for the runs that began with it (docs/reference/older-runs.md). Its jobs must not change.
name: dclm

inputs:
  crawl: null
  language_model: null
  classifier: null
  url_lists: configs/data/url_lists
  tokenizer: []

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: resiliparse}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
        - {kind: gopher_quality}
        - {kind: gopher_repetition}
        - {kind: web_lines, starts: [sign-in], ends: [read more...], holds: [items in cart], max_flagged_share: 0.05}
    sharding: {over: source}

  ngrams:
    entry: tokenmill.data.dedup.bloom.run_fill
    inputs: {documents: filter.documents}
    config:
      bloom: {unit: paragraphs, ngram_words: 13, duplicate_threshold: 0.8, false_positive_rate: 0.01, expected_items: 20_000_000}
  dedup:
    entry: tokenmill.data.dedup.bloom.run_filter
    inputs: {documents: filter.documents, filters: ngrams.filters}
    config:
      bloom: "${jobs.ngrams.config.bloom}"
      filters: filters
    sharding: {over: documents}

  select:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: classifier, model_path: "${inputs.classifier}", keep: [{label: hq, min_score: 0.018112}]}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: select.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: select.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
