# Data: Web crawl to token shards, with the fast extractor
#
# The recipe to use for a crawl. It is `fineweb` with a learned extractor in place of trafilatura. It also drops pages
# of other languages before their extraction, honours opt-outs, and keeps code, tables and formulas whole.
#
#     tokenmill run web --data sample://pages
#     tokenmill run web --data "CRAWL/*.warc.gz"
#
# Filters and MinHash have FineWeb's thresholds (Penedo et al. 2024, arXiv 2406.17557). For another language they
# take FineWeb2's: --language de (docs/reference/filtering.md).
name: web

language: null  # English; or another, or a list: de, [de, en, zh]

inputs:
  crawl: null  # WARC files of one dump: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []  # lid.176.ftz of fastText; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists
  url_lists: configs/data/url_lists
  # For decontamination, suites or benchmarks by name, or files: documents that hold an item are dropped.
  evaluation_sets: []
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []
  # Finished runs of earlier crawls: their documents, tokenizer and removals count here too
  # (docs/reference/deduplication.md).
  earlier: []

options: [language, filter, vocab-size, validation-share]

jobs:
  # The cheapest tests come first: address, language of the page, then its text and the language of that.
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  extract:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      # gzip's checksums find damage. WARC's digests take as long as decompression, and a wrong one drops nothing.
      reader: {input: source, digests: ignore}
      writer: {level: 1}  # half the time of the default, for files that only the next job reads
      keep_structure: true
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: page_language, model_path: "${inputs.language_model}", languages: [en]}
        - {kind: extract, extractor: fast, only_html: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
        - {kind: consent, unrecorded: keep}  # drops opt-outs; warns of documents that are no web pages
    sharding: {over: source}

  # Gopher, C4 without its rule of terminal punctuation, FineWeb's own rules. They judge the prose; code, tables
  # and formulas pass whole, and so do the headings and lists of prose (docs/reference/filtering.md).
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      writer: {level: 1}
      keep_structure: true
      keep_prose: true
      blocks:
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: c4_quality, terminal_punctuation: false}
        - {kind: fineweb_quality}
        - {kind: structure_quality}

  # MinHash of each dump alone, word 5-grams, 14 bands of 8 hashes.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 14, rows_per_band: 8}
    keep: [signatures]  # also under --release, since the next crawl is compared with them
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

  # Personal data is replaced last. Code is never rewritten, so a page with such data in its code is dropped.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: pii, in_code: drop}

  # Decontamination, if evaluation sets are given (docs/reference/filtering.md).
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: clean.documents, index: items.index}
    sharding: {over: documents}

  # Statistics by domain and suffix. Documents and bytes are counted exactly. Words, lines and tokens are measured
  # on a sample, since all of them would cost more than the quality filters; a small corpus is measured whole.
  measures:
    entry: tokenmill.data.stats.collect.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {tokenizer_input: tokenizer, sample_share: 0.05}
    sharding: {over: documents}
  statistics:
    entry: tokenmill.data.stats.collect.run_merge
    inputs: {tallies: measures.tallies}
    sharding: {mode: whole}

  # Token shards.
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config: {vocab_size: 8192, report_text_bytes: 2000000}  # enough for the report's tokens per word
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
