# Data: Quality buckets and upsampling to a token budget
#
# Ranks scored documents over the whole corpus, drops the worst buckets and repeats the best until a budget of tokens is
# met. The numbers are Dolma 3's (Olmo 3, arXiv 2512.13961): 20 buckets, none of the lowest 40 %, at most seven copies.
# The curve from bucket to copies is this project's. See docs/reference/selection.md.
#
#     tokenmill run quality-buckets --data DOCUMENTS --score-key score --budget-tokens 1_000_000_000
#
# - Shares by topic: --set jobs.histograms.config.score.group_key=topic --set "jobs.plan.config.group_shares={science: 0.3}"
name: quality-buckets

inputs:
  documents: null  # documents with a score in their metadata
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options:
  - {name: budget-tokens, key: jobs.plan.config.budget_tokens}
  - {name: score-key, key: jobs.histograms.config.score.key}
  - text-column
  - vocab-size
  - validation-share

jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  histograms:
    entry: tokenmill.data.selection.buckets.run_histograms
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    config:
      score: {key: score, higher_is_better: true, group_key: ""}  # group_key: topic ranks within each topic
    sharding: {over: documents}
  plan:
    entry: tokenmill.data.selection.buckets.run_plan
    inputs: {histograms: histograms.histograms}
    config: {num_buckets: 20, drop_share: 0.4, max_copies: 7, budget_tokens: 0}  # 0: each kept document once
    sharding: {mode: whole}
  select:
    entry: tokenmill.data.selection.buckets.run_select
    inputs: {documents: documents, plan: plan.plan}
    sharding: {over: documents}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: select.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
