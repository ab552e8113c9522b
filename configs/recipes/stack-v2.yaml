# Data: The Stack v2's code filters, near-dedup, PII redaction
#
# Lozhkov et al. 2024, "StarCoder 2 and The Stack v2", arXiv 2402.19173, sections 2.1 (languages, licences, basic and
# language-specific filters) and 3 (near-deduplication, PII, decontamination), read in a copy of its text.
#
# Left out: malware (the paper runs ClamAV) and opt-outs. Vendored and generated files are found by the rules of
# docs/reference/code-and-wikipedia.md, where the paper uses go-enry. The recipe `code` goes on to tokens.
#
#     tokenmill run stack-v2 --data DOCUMENTS
name: stack-v2

inputs:
  code: null  # rows with a text, its path, licence and, if known, language; or checkouts, or archives
  # For decontamination, names or files: documents that share an n-gram with an item are dropped. Section 3.3
  # uses docstrings and solutions of HumanEval and MBPP, docstrings of APPS, questions of GSM8K and prompts of DS-1000,
  # and ignores white space.
  evaluation_sets: []

options: [text-column]

jobs:
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: code}
    config:
      reader: {format: code}
      blocks:
        - {kind: code_source}
        - {kind: code_language, path_key: path, language_key: lang}
        - {kind: code_licence, licence_key: licence, keep_unknown: true}
        - {kind: code_quality, path_key: path, language_key: lang, generated_marks: true}

  # Section 3.1: MinHash of 5-grams, Jaccard similarity 0.7. Its program (github.com/bigcode-project/bigcode-dataset,
  # near_deduplication) takes 256 hashes and has the bands chosen for the similarity: 25 of 10, as here. The longest
  # file of a cluster survives, where the paper prefers stars and forks, then the newest: set priority by to a key of
  # your metadata.
  # check: false is the paper's rule: documents that share a band form a cluster, without a comparison of their texts.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 32, rows_per_band: 8, threshold: 0.7, priority: {by: length}, check: false}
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

  # Section 3.2: placeholders replace keys, e-mail addresses and IP addresses (the paper uses a trained model, which
  # finds names as well). Rules for code take its place, so that `q@k.T` is no address.
  redact:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: dedup.documents}
    config:
      blocks:
        - {kind: secrets, version: 3, action: replace, replacement: "<KEY>"}
        - kind: pii
          version: 4
          source_code: true
          email_replacements: ["<EMAIL>"]
          address_replacements: ["<IP_ADDRESS>"]
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    config: {ngram_words: 12}  # any 12 words in a row, for the exact substrings of section 3.3
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: redact.documents, index: items.index}
    sharding: {over: documents}
  measures:
    entry: tokenmill.data.stats.collect.run
    inputs: {documents: decontaminate.documents}
    config: {groups: [all]}
    sharding: {over: documents}
  statistics:
    entry: tokenmill.data.stats.collect.run_merge
    inputs: {tallies: measures.tallies}
    sharding: {mode: whole}
