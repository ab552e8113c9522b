# Data: FineWeb2's filters and MinHash for any one language
#
# From WARC files to clean documents of one of 1,929 languages, by their ISO 639-3 code and script.
# Penedo et al. 2025, "FineWeb2: One Pipeline to Scale Them All", arXiv 2506.20920; order and thresholds are those of
# the published pipeline (github.com/huggingface/fineweb-2, fineweb-2-pipeline.py and configs/). That one begins with
# the pages that FineWeb did not take for English; here GlotLID sees every page.
#
#     tokenmill run fineweb-2 --data "CRAWL/*.warc.gz" --language deu_Latn
#
# The word splitter of German, as of most languages, needs the extra spacy. For the same filters with the fast
# extractor, opt-outs and token shards, take `web` and its option `language`.
name: fineweb-2

inputs:
  crawl: null  # WARC files, of all dumps that you want: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  # Blocklists of domains, URLs and words: the small open one of this project, or yours.
  url_lists: configs/data/url_lists

options:
  - {name: language, key: jobs.language.config.language, help: Language and script as in deu_Latn.}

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
        - {kind: extract, extractor: trafilatura, favour_precision: true}
    sharding: {over: source}

  # GlotLID, downloaded once unless model_path names a file, and the language's own smallest score.
  language:
    entry: tokenmill.data.fineweb2.run_language
    inputs: {documents: extract.documents}
    config: {language: ""}

  # MinHash over all dumps and before the filters: word 5-grams, 14 bands of 8 hashes. The document that stays
  # has the size of its cluster in its metadata.
  # check: false is the paper's rule: documents that share a band form a cluster, without a comparison of their texts.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: language.documents}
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
    inputs: {documents: language.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  # Gopher's and FineWeb's rules with the language's thresholds, stop words and word splitter. C4's rules, those on
  # paragraphs and on short lines, and Gopher's on the characters of repeated lines are off.
  filter:
    entry: tokenmill.data.fineweb2.run_filter
    inputs: {documents: dedup.documents}
    config: {language: "${jobs.language.config.language}"}

  # Broken encodings, e-mail and IP addresses, and the lines of bars that the extractor leaves of tables.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: filter.documents}
    config:
      blocks:
        - {kind: ftfy}
        - {kind: pii, version: 1}
        - {kind: symbol_lines, symbols: "|", replacement: "\n"}

  # Rehydration, for training: copies by the size of the cluster, with FineWeb2's weights. The published data set
  # corresponds to clean.documents, which has each document once.
  upsample:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: clean.documents}
    config:
      blocks:
        - {kind: upsample}
