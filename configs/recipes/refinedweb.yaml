# Data: RefinedWeb's filters, MinHash and exact substring dedup
#
# The pipeline of macrodata refinement: Penedo et al. 2023, "The RefinedWeb Dataset for Falcon LLM", arXiv 2306.01116,
# section 3, figure 2 and appendix G. Shard sizes are for a sample, as in the recipe fineweb.
#
# Taken from works that quote the paper, not from it: 5-grams, 20 hashes of 450 buckets (G.3.1; section 3.3 of the paper
# says 20 buckets of 450), corrected lines of at most ten words and of at most 5 % of a document, at least 20 characters
# left by the cuts. Its 5-grams are of GPT-2's tokens, ours of words.
#
#     tokenmill run refinedweb --data "CRAWL/*.warc.gz"
name: refinedweb

inputs:
  crawl: null           # WARC files: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText, like the paper's of CCNet; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists; the paper's has
  # 4.6 million domains, as recalled of some of their categories: --set "jobs.url_list.config.categories=[adult, ...]"
  url_lists: configs/data/url_lists
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [vocab-size]

jobs:
  # Section 3.1, "document preparation": URL filter, trafilatura, language at 0.65. Sites that other data sets cover are
  # dropped too; the paper's list of them is longer.
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  prepare:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - kind: url
          list_path: "input:lists"
          domains: [wikipedia.org, arxiv.org, stackoverflow.com, reddit.com]
        - {kind: extract, extractor: trafilatura, favour_precision: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
    sharding: {over: source}

  # Section 3.2, "filtering": repetition, quality of the document, corrections of lines (at most 5 % of the words).
  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: prepare.documents}
    config:
      blocks:
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: web_lines, max_flagged_share: 0.05}

  # Section 3.3 and appendix G.3.1: 9,000 hashes of 5-grams in 450 buckets of 20.
  # check: false is the paper's rule: documents that share a band form a cluster, without a comparison of their texts.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
    config: {ngram_words: 5, num_bands: 450, rows_per_band: 20, check: false}
  buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: signatures.signatures}
    sharding: {mode: count}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: buckets.pairs, signatures: signatures.signatures}
    sharding: {mode: whole}
  fuzzy:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: filter.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  # Appendix G.3.2: substrings of at least 50 tokens that occur again are cut out, and documents of which fewer than 20
  # characters are left are dropped. The first occurrence stays.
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
    config: {unit: tokens, min_words: 0, min_characters: 20}
    sharding: {over: documents}

  # Section 3.3, last paragraph: one document of each URL over all parts of the crawl.
  urls:
    entry: tokenmill.data.dedup.exact.run_hashes
    inputs: {documents: exact.documents}
    config: {by: url}
  url_pairs:
    entry: tokenmill.data.dedup.buckets.run_buckets
    inputs: {signatures: urls.signatures}
    sharding: {mode: count}
  url_clusters:
    entry: tokenmill.data.dedup.clusters.run_clusters
    inputs: {pairs: url_pairs.pairs, signatures: urls.signatures}
    sharding: {mode: whole}
  documents:
    entry: tokenmill.data.dedup.drop.run_filter
    inputs: {documents: exact.documents, clusters: url_clusters.clusters}
    sharding: {over: documents}
