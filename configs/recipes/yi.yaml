# Data: Yi's heuristic, learned and cluster filters, and dedup
#
# Young et al. 2024, "Yi: Open Foundation Models by 01.AI", arXiv 2403.04652, section 2.1 and figure 1, which give the
# order and the kinds of filters and no thresholds: language, text metrics, repetition, corrections, perplexity,
# quality, deduplication of paragraphs, by MinHash and of exact substrings, safety, topics (read in notes that summarize
# the paper, page by page). The thresholds here are those of the works that it follows: Gopher (arXiv 2112.11446,
# appendix A.1), CCNet (arXiv 1911.00359) and RefinedWeb (arXiv 2306.01116).
#
# Of its learned filters the quality scorer is here, trained in the run. Perplexity needs a language model: train one
# with the recipe perplexity, then add {kind: perplexity, model_path: ..., max_perplexity: ...} before the classifier of
# the job learned. The coherence and safety scorers are the paper's own models.
#
#     tokenmill run yi --crawl "CRAWL/*.warc.gz" --good DOCUMENTS
name: yi

inputs:
  crawl: null           # WARC files: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  good: null            # good documents, JSON lines with a text; the paper takes Wikipedia
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists
  url_lists: configs/data/url_lists
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [vocab-size]

jobs:
  # Text and language; the paper begins with CCNet's language and perplexity scores.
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
        - {kind: language, model_path: "${inputs.language_model}", languages: [en, zh], threshold: 0.65}
    sharding: {over: source}

  # Heuristics: garbled text, length and symbols, repetition; then corrections of lines, and personal data is replaced.
  heuristics:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      blocks:
        - {kind: ftfy}
        # for two languages: stop words and the minimum mean word length assume English, and in Chinese news, where
        # punctuation marks count as words, often fewer than 0.8 of the words are alphabetic
        - {kind: gopher_quality, min_stop_words: 0, min_mean_word_length: 1, min_alphabetic_ratio: 0.7}
        - {kind: gopher_repetition}
        - {kind: symbol_lines, numbers: true}
        - {kind: web_lines, max_flagged_share: 0.05}
        - {kind: pii, version: 1}

  # Learned: drops pages that a classifier confidently rates as unlike the good documents.
  examples:
    entry: tokenmill.data.pipeline.run
    inputs: {source: good}
    config:
      blocks:
        - {kind: language, model_path: "${inputs.language_model}", languages: [en, zh], threshold: 0.65}
  quality_model:
    entry: tokenmill.data.trained.train_classifier.run
    inputs: {good: examples.documents, bad: heuristics.documents}
    config: {epochs: 20}  # for some hundreds of examples; 5 for 100,000
    sharding: {mode: whole}
  learned:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: heuristics.documents, model: quality_model.model}
    config:
      reader: {input: documents}
      blocks:
        - {kind: classifier, model_path: "input:model", remove: [{label: bad, min_score: 0.9}]}
    sharding: {over: documents}

  # Paragraphs seen before, near-duplicates, then substrings of at least 50 tokens.
  line_hashes:
    entry: tokenmill.data.dedup.lines.run_hashes
    inputs: {documents: learned.documents}
  line_repeats:
    entry: tokenmill.data.dedup.lines.run_repeats
    inputs: {hashes: line_hashes.hashes}
    sharding: {mode: count}
  paragraphs:
    entry: tokenmill.data.dedup.lines.run_filter
    inputs: {documents: learned.documents, repeats: line_repeats.repeats}
    sharding: {over: documents}
  # check: false is the paper's rule: documents that share a band form a cluster, without a comparison of their texts.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: paragraphs.documents}
    config: {check: false}
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count}
  minhash_clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  fuzzy:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: paragraphs.documents, clusters: minhash_clusters.clusters}
    sharding: {over: documents}
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: fuzzy.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  suffixes:
    entry: tokenmill.data.dedup.substrings.run_suffixes
    inputs: {documents: fuzzy.documents, tokenizer: tokenizer.tokenizer}
    config: {unit: tokens, min_length: 50}
    sharding: {over: documents}
  repeats:
    entry: tokenmill.data.dedup.substrings.run_repeats
    inputs: {suffixes: suffixes.suffixes}
    sharding: {mode: count}
  exact:
    entry: tokenmill.data.dedup.substrings.run_filter
    inputs: {documents: fuzzy.documents, repeats: repeats.repeats, tokenizer: tokenizer.tokenizer}
    config: {unit: tokens}
    sharding: {over: documents}

  # Clusters by words; drops clusters whose label indicates advertising.
  topics:
    entry: tokenmill.data.selection.topic_jobs.run_topics
    inputs: {documents: exact.documents}
    config:
      shape: {num_topics: 24}
      mean_keys: [language_score]
    sharding: {mode: whole}
  documents:
    entry: tokenmill.data.selection.topic_jobs.run_filter
    inputs: {documents: exact.documents, topics: topics.topics}
    config: {left_out_words: [casino, viagra, coupon, jackpot, escort]}
    sharding: {over: documents}
