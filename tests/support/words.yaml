name: words
inputs: {lines: null}
jobs:
  split:
    entry: words_jobs.split
    inputs: {lines: lines}
    sharding: {target_bytes: 400}
  count:
    entry: words_jobs.count
    inputs: {words: split.words}
    sharding: {mode: whole}
    resources: {max_attempts: 1}
