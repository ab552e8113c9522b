# Data: Git checkouts or The Stack to token shards
#
# The recipe to use for source code. It keeps the files that a repository's authors wrote and that have a permissive
# licence, replaces secrets, and puts the files of a repository together in the tokens
# (docs/reference/code-and-wikipedia.md).
#
#     tokenmill run code --data CHECKOUTS
#
# Filters, MinHash and the layout of the tokens follow Lozhkov et al. 2024, "StarCoder 2 and The Stack v2",
# arXiv 2402.19173.
name: code

inputs:
  code: null  # a git checkout, a folder or glob of checkouts or archives, or rows of The Stack
  # For decontamination, suites or benchmarks by name, or files: documents that hold an item are dropped.
  evaluation_sets: []
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []
  # Finished runs of earlier code: their files, tokenizer and removals count here too (docs/reference/deduplication.md).
  earlier: []

options: [text-column, filter, vocab-size, validation-share]

jobs:
  # Secrets go first, so that the run stores none, not even in rejected files. The placeholder is a plain word,
  # since <KEY> would be syntax in a shell script or in XML.
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: code}
    config:
      reader: {format: code, max_line_bytes: 10_000_000}
      blocks:
        - {kind: secrets, version: 3, scanner: true, action: replace, replacement: REDACTED}
        - {kind: code_source}
        - {kind: code_language}
        - kind: code_licence
          keep_unknown: false
          # The block's default without Artistic-2.0 and Ruby, which ScanCode counts as limited copyleft.
          licences: [
            0BSD, AFL-3.0, Apache-1.1, Apache-2.0, BlueOak-1.0.0, BSD-1-Clause, BSD-2-Clause,
            BSD-2-Clause-Patent, BSD-3-Clause, BSD-3-Clause-Clear, BSL-1.0, CC0-1.0, ECL-2.0, ISC, MIT, MIT-0,
            MulanPSL-2.0, NCSA, PostgreSQL, PSF-2.0, Python-2.0, TCL, Unicode-DFS-2016, Unlicense, UPL-1.0,
            W3C, WTFPL, X11, Zlib, ZPL-2.1]
        - {kind: code_quality, generated_marks: true}

  # MinHash of word 5-grams at a Jaccard similarity of 0.75; the longest file of a cluster survives. Unlike in the
  # paper, licence headers do not count, since they make short files look alike.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 25, rows_per_band: 10, skip_licence_headers: true, priority: {by: length}}
    keep: [signatures]  # also under --release, since later code is compared with them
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

  # People's addresses are replaced by unused ones; operators, versions and examples stay.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: pii, source_code: true}

  # Decontamination, if evaluation sets are given.
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: clean.documents, index: items.index}
    sharding: {over: documents}

  measures:
    entry: tokenmill.data.stats.collect.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    config: {groups: [all], tokenizer_input: tokenizer}
    sharding: {over: documents}
  statistics:
    entry: tokenmill.data.stats.collect.run_merge
    inputs: {tallies: measures.tallies}
    sharding: {mode: whole}

  # From a document for each file to one for each repository, or several for a large one.
  sort:
    entry: tokenmill.data.code.grouping.run_sort
    inputs: {documents: decontaminate.documents}
    sharding: {over: documents}
  join:
    entry: tokenmill.data.code.grouping.run_join
    inputs: {sorted: sort.documents}
    sharding: {mode: count}

  # Token shards. For fill in the middle: --fim-rate 0.5
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config:
      vocab_size: 8192
      special_tokens: ["<|endoftext|>", <repo_name>, <file_sep>, <fim_prefix>, <fim_suffix>, <fim_middle>]
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: join.documents, tokenizer: tokenizer.tokenizer}
    config:
      heldout_share: 0.01
      repositories: {metadata_rate: 0.5, fim_rate: 0.0, spm_rate: 0.5}
    sharding: {over: documents, split_files: false}
