# Data: FineWeb's extraction, filters, MinHash and tokenization
#
# From WARC files to clean, deduplicated documents and token shards. Penedo et al. 2024, "The FineWeb Datasets",
# arXiv 2406.17557, sections 3.2 to 3.7, with the thresholds of the published pipeline (datatrove, examples/fineweb.py).
# That example no longer filters for English; the paper does, and so does this recipe.
#
#     tokenmill run fineweb --data sample://pages
name: fineweb

inputs:
  crawl: null           # WARC files of one dump: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists
  url_lists: configs/data/url_lists
  # For decontamination, suites or benchmarks by name, or files: documents that share an n-gram with an item are
  # dropped. FineWeb does not do this.
  evaluation_sets: []
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options:
  - filter
  - vocab-size
  - validation-share
  - name: language-first
    help: Drop pages in other languages before their extraction. Faster; reports the pages lost, from a sample.
    set: {jobs.extract.config.language_first: true}

jobs:
  # Section 3.2 and 3.3: URL filter, text of the page (favour precision), English at 0.65.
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
        - {kind: extract, extractor: trafilatura, favour_precision: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
    sharding: {over: source}

  # Section 3.3, 3.5 and 3.6: Gopher, C4 without its rule of terminal punctuation, FineWeb's own rules.
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      blocks:
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: c4_quality, terminal_punctuation: false}
        - {kind: fineweb_quality}

  # Section 3.4: MinHash of each dump alone, word 5-grams, 14 bands of 8 hashes.
  # check: false is the paper's rule: documents that share a band form a cluster, without a comparison of their texts.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 14, rows_per_band: 8, check: false}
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

  # Section 3.7: e-mail addresses and public IP addresses are replaced last.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: pii, version: 1}

  # Decontamination, if evaluation sets are given: n-grams of 12 words (arXiv 2005.14165, appendix C, takes 13).
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    config: {ngram_words: 12}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: clean.documents, index: items.index}
    sharding: {over: documents}

  # Statistics by domain and suffix.
  measures:
    entry: tokenmill.data.stats.collect.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {tokenizer_input: tokenizer}
    sharding: {over: documents}
  statistics:
    entry: tokenmill.data.stats.collect.run_merge
    inputs: {tallies: measures.tallies}
    sharding: {mode: whole}

  # Token shards. FineWeb uses the tokenizer of GPT-2; here one is trained on the data, as in the quickstart.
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
