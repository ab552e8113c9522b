# Data: Tokenization to shuffled shards and Megatron's format
#
# From clean documents to token shards of one size, and to Megatron's .bin and .idx files. Documents are shuffled within
# each shard, then chunks of a million tokens over all shards: the order depends on the seed alone, not on the number of
# tasks.
#
#     tokenmill run tokens --data runs/documents
name: tokens

inputs:
  documents: null  # document files: the output of any recipe, JSON lines, Parquet
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options:
  - text-column
  - filter
  - vocab-size
  - validation-share
  - name: only-merged
    help: Keep the ids once, in the merged shards.
    set:
      jobs.tokens.release: [train]
      jobs.megatron.release: [megatron]

jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    # One token per digit, as in arXiv 2307.09288, section 2.2.
    config: {vocab_size: 32_000, digits: single, max_text_bytes: 1_000_000_000}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    # A batch also ends at 256 KiB of text, so only short rows fill it. They are cheaper in large batches.
    config: {heldout_share: 0.001, batch_documents: 2048}
    sharding: {over: documents}
  # The order is computed once, so that a task of the merge reads only what its own outputs need.
  chunks:
    entry: tokenmill.tokens.merge.run_chunks
    inputs: {tokens: tokens.train}
    config: ${jobs.merge.config}
  order:
    entry: tokenmill.tokens.merge.run_order
    inputs: {chunks: chunks.chunks}
    config: ${jobs.merge.config}
    sharding: {mode: whole}
  merge:
    entry: tokenmill.tokens.merge.run
    inputs: {tokens: tokens.train, order: order.order}
    config: {target_tokens: 500_000_000, chunk_tokens: 1_000_000, seed: 0, order: order}
    sharding: {mode: count}
  megatron:
    entry: tokenmill.tokens.megatron.run_export
    inputs: {tokens: merge.tokens}
