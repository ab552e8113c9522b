# Edition 1 of chat-model, for the runs that began with it (docs/reference/older-runs.md). Its jobs must not change.
name: chat-model

budget: {}

inputs:
  documents: null
  conversations: null
  preferences: []
  items: []
  tokenizer: []
  url_lists: configs/data/url_lists

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents, lists: url_list.lists}
    config:
      reader: {input: source}
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: fast, only_html: true}
        - {kind: split, max_characters: 20_000}
        - {kind: language, languages: [en], most_characters: 2000}
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: pii}
    sharding: {over: source}

  signatures:
    entry: tokenmill.data.dedup.minhash.run_signatures
    inputs: {documents: clean.documents}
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
    inputs: {documents: clean.documents, clusters: clusters.clusters}
    sharding: {over: documents}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: dedup.documents}
    config:
      min_bytes_per_id: 256
      special_tokens: ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
      stop_tokens: ["<|im_end|>"]
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: dedup.documents, tokenizer: tokenizer.tokenizer}
    sharding: {over: documents}

  examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: conversations, tokenizer: tokenizer.tokenizer}
    config: {kind: conversations, chat_template: chatml}
    sharding: {over: rows}
  pairs:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: examples.tokenizer}
    config: {kind: preferences}
    sharding: {over: rows}

  size:
    entry: tokenmill.training.planning.sizing.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    after: [examples, pairs]
    sharding: {mode: whole}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, size: size.size}
    layout: gang
  sft:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: train.checkpoint, tokenizer: examples.tokenizer, examples: examples.examples}
    config:
      optimizer:
        rules:
          - {names: "^(embed|head)", learning_rate_factor: 4.0, weight_decay_factor: 0.0}
          - {min_dims: 2}
          - {weight_decay_factor: 0.0}
    layout: gang
  reference:
    entry: tokenmill.alignment.preferences.reference.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer, examples: pairs.examples}
    sharding: {mode: count}
  dpo:
    entry: tokenmill.alignment.preferences.dpo.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: examples.tokenizer, examples: reference.examples}
    layout: gang

  evaluate-base:
    entry: tokenmill.evaluation.runner.run
    inputs: &scored {checkpoint: train.checkpoint, tokenizer: examples.tokenizer, heldout: tokens.heldout, items: items}
    sharding: {mode: whole}
  evaluate-sft:
    entry: tokenmill.evaluation.runner.run
    inputs: {<<: *scored, checkpoint: sft.checkpoint}
    sharding: {mode: whole}
  evaluate-dpo:
    entry: tokenmill.evaluation.runner.run
    inputs: {<<: *scored, checkpoint: dpo.checkpoint}
    sharding: {mode: whole}
  leaderboard:
    entry: tokenmill.evaluation.analysis.leaderboard.run
    inputs: {base: evaluate-base.results, sft: evaluate-sft.results, dpo: evaluate-dpo.results}
    config: {title: Mean score after each stage}
    sharding: {mode: whole}

  answers:
    entry: tokenmill.inference.writing.run
    inputs: {checkpoint: dpo.checkpoint, tokenizer: examples.tokenizer}
    config:
      prompts:
        - [{role: user, content: "What is the capital of France?"}]
        - [{role: user, content: "Give me three tips for a good night's sleep."}]
        - [{role: user, content: "Write a short story about a ship in a storm."}]
      sampling: {temperature: 0.7, top_p: 0.9, seed: 1}
    sharding: {mode: whole}
  export:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: dpo.checkpoint, tokenizer: examples.tokenizer}
    sharding: {mode: whole}
