# End to end: From raw web pages to an evaluated language model
#
# Small enough for two cores. In a checkout, tools/quickstart makes the inputs and runs it with a shorter training.
# The extractor and the filters are those of the recipe web.
#
#     tokenmill run quickstart --data sample://pages --items sample://items
#
# Your own crawl, and published benchmarks: --data "crawl/*.warc.gz" --items high-signal
name: quickstart

inputs:
  crawl: null           # WARC files: a path, a glob or a list
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  items: null           # multiple choice items, JSON lines
  language_model: []    # lid.176.ftz of fastText; else it is downloaded once
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [vocab-size, seq-len, steps, lr, batch-size, report-to, seed]

jobs:
  extract:
    entry: tokenmill.data.pipeline.run
    inputs: {source: crawl}
    config:
      keep_structure: true
      blocks:
        - {kind: extract, extractor: fast, only_html: true}
        - {kind: language, model_path: "${inputs.language_model}", languages: [en], threshold: 0.65}

  filter:
    entry: tokenmill.data.pipeline.run
    inputs: {source: extract.documents}
    config:
      keep_structure: true
      keep_prose: true
      blocks:
        - {kind: gopher_repetition}
        # FineWeb asks for 0.8, but the documentation of programs has many numbers and operators.
        - {kind: gopher_quality, min_alphabetic_ratio: 0.7}
        - {kind: c4_quality, terminal_punctuation: false}
        - {kind: fineweb_quality}
        - {kind: structure_quality}

  # MinHash deduplication: four local passes that communicate through files.
  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: filter.documents}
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

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: dedup.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: dedup.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.05}
    sharding: {over: documents}

  # Model, batch, learning rates and steps follow from the budget: about five minutes on two cores.
  size:
    entry: tokenmill.training.planning.sizing.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    config: {flops: 1.2e+13, num_ranks: "${jobs.train.resources.tasks}"}
    sharding: {mode: whole}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, size: size.size}
    layout: gang
    resources: {tasks: 2}

  # N-gram models of the same text show how much the model has learned.
  baseline:
    entry: tokenmill.evaluation.ngrams.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, metrics: train.metrics}
    sharding: {mode: whole}
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs:
      items: items
      checkpoint: train.checkpoint
      tokenizer: tokenizer.tokenizer
      heldout: tokens.heldout
      passages: tokens.heldout  # for the task continuation, which needs no facts
    config: {num_continuations: 600}
    sharding: {mode: count, count: 2}
    resources: {tasks: 2}
  results:
    entry: tokenmill.evaluation.runner.run_merge
    inputs: {details: evaluate.details}
    sharding: {mode: whole}
  evaluate-step-0:
    entry: tokenmill.evaluation.runner.run
    inputs:
      items: items
      checkpoint: train.initial  # the weights after the bigram initialization
      tokenizer: tokenizer.tokenizer
      passages: tokens.heldout
    config: ${jobs.evaluate.config}
    sharding: {mode: whole}
  scores:
    entry: tokenmill.evaluation.analysis.leaderboard.run
    inputs: {before: evaluate-step-0.results, after: results.results}
    config:
      models: {step 0: before, trained: after}
      columns: [step 0, trained]
      brief: true
      note: >-
        In continuation, the model chooses the next words of a held-out passage.
        Chance is expected on the usual benchmarks, since they need facts.
    sharding: {mode: whole}
  generate:
    entry: tokenmill.inference.writing.run
    inputs: {checkpoint: train.checkpoint, tokenizer: tokenizer.tokenizer}
    config:
      prompts: ["A view function is", "The database connection", "This release fixes"]
      max_new_tokens: 30
      sampling: {temperature: 0.7, top_p: 0.95, seed: 1}
    sharding: {mode: whole}
