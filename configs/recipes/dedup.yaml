# Data: Near-duplicate removal with MinHash, for any documents
#
# Drops a document if a kept one is similar enough, and changes no text (docs/reference/deduplication.md). MinHash
# proposes candidates, and their word 5-grams must then have a Jaccard similarity of at least 0.75.
#
#     tokenmill run dedup --data sample://sources
#
# - A table by two of its columns: --text-column title body --output unique.csv
# - Only closer copies: --threshold 0.9
# - Only rows that last month's run has not seen: --earlier runs/january
name: dedup

inputs:
  documents: null  # document files: the output of any recipe, JSON lines, CSV, Parquet, text
  # Finished runs, whose documents and removals count here too (docs/reference/deduplication.md).
  earlier: []

options:
  - {name: threshold, key: jobs.signatures.config.threshold, help: Lowest Jaccard similarity of duplicates.}
  - text-column
  - filter

jobs:
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: documents}
    config: {hash_bits: 32}  # with --earlier, the width of the earlier runs
    keep: [signatures]  # also under --release, since a later run is compared with them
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
    inputs: {documents: documents, clusters: clusters.clusters}
    # Level 3 makes the files 11 to 14 % smaller, and takes about 1.7 times as long to compress them.
    # The job signatures has already counted repeated ids.
    config: {reader: {input: documents, duplicate_ids: ignore}, writer: {level: 1}}
    sharding: {over: documents}
