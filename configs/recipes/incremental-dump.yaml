# Data: Incremental deduplication of a new crawl dump
#
# A new dump is deduplicated against the output of an earlier one, which never changes. This is two runs in one, so that
# it runs on a sample. In practice the first dump's jobs are a run of last month: give its index
# (jobs/first_index-*/data/index) as a recipe input and keep the jobs of the second dump.
#
# Order within a dump as in FineWeb (arXiv 2406.17557, section 3); deduplication across dumps as in RefinedWeb
# (arXiv 2306.01116, section 3.3), which removes what earlier parts kept.
#
#     tokenmill run incremental-dump --first "OLD_CRAWL/*.warc.gz" --second "NEW_CRAWL/*.warc.gz"
name: incremental-dump

inputs:
  first: null           # WARC files of the earlier dump
  second: null          # WARC files of the new dump
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  # Blocklists of domains, URLs and words: the small open one of this project, or yours, such as the blacklists of
  # the University of Toulouse, unpacked: --url-lists blacklists
  url_lists: configs/data/url_lists

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  first_filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: first, lists: url_list.lists}
    config: &filter
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: trafilatura, favour_precision: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: c4_quality, terminal_punctuation: false}
        - {kind: fineweb_quality}
    sharding: {over: source}
  # check: false is the papers' rule: documents that share a band form a cluster, without a comparison of their texts.
  first_signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: first_filter.documents}
    config: {check: false}
  first_buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: first_signatures.signatures}
    sharding: {mode: count}
  first_clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: first_buckets.pairs, signatures: first_signatures.signatures}
    sharding: {mode: whole}
  first_documents:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: first_filter.documents, clusters: first_clusters.clusters}
    sharding: {over: documents}
  first_index:
    entry: tokenmill.data.dedup.minhash.run_index
    inputs: {signatures: first_signatures.signatures, leaving: first_clusters.leaving}
    sharding: {mode: count}

  second_filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: second, lists: url_list.lists}
    config: *filter
    sharding: {over: source}
  second_signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: second_filter.documents}
    config: {check: false}
  second_buckets:
    entry: tokenmill.data.dedup.minhash.run_buckets
    inputs: {signatures: second_signatures.signatures, index: first_index.index}
    config: {index: index}
    sharding: {mode: count}
  second_clusters:
    entry: tokenmill.data.dedup.minhash.run_clusters
    inputs: {pairs: second_buckets.pairs, signatures: second_signatures.signatures}
    sharding: {mode: whole}
  second_documents:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: second_filter.documents, clusters: second_clusters.clusters}
    sharding: {over: documents}
  # The index for the dump after this one holds both.
  second_index:
    entry: tokenmill.data.dedup.minhash.run_index
    inputs: {signatures: second_signatures.signatures, leaving: second_clusters.leaving, index: first_index.index}
    config: {index: index}
    sharding: {mode: count}
