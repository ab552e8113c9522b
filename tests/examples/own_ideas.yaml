name: own-ideas
inputs: {documents: null, items: []}
jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    config: {vocab_size: 512}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.1}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    layout: gang
    resources: {tasks: 1}
    config:
      model:
        vocab_size: 512
        hidden_size: 96
        num_layers: 8
        num_heads: 4
        num_kv_heads: 2
        head_dim: 24
        intermediate_size: 256
        mixer: {kind: own_ideas.layers.ShortConvolution, size: 4}
        attention_layers: [2, 6]
      optimizer:
        kind: own_ideas.training.Lion
        options: {betas: [0.9, 0.98]}
      losses:
        - {kind: own_ideas.training.ConfidencePenalty, weight: 0.05}
      schedule:
        shape: {kind: own_ideas.training.PowerDecay}
        peak_learning_rate: 2e-3
        warmup_steps: 4
      callbacks:
        - {kind: own_ideas.training.Progress}
      seq_len: 128
      batch_size: 8
      microbatch_size: 2
      num_steps: 12
      heldout_sequences: 8
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs: {items: items, checkpoint: train.checkpoint, tokenizer: tokenizer.tokenizer, heldout: tokens.heldout}
    config: {max_heldout_documents: 4}
    sharding: {mode: whole}
  generate:
    entry: tokenmill.inference.writing.run
    inputs: {checkpoint: train.checkpoint, tokenizer: tokenizer.tokenizer}
    config: {prompts: [The], max_new_tokens: 16, sampling: {temperature: 0.8, seed: 1}}
    sharding: {mode: whole}
