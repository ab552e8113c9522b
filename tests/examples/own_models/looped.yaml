name: looped
inputs: {documents: null}
jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    config: {vocab_size: 300}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.2}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train}
    layout: gang
    config:
      preset: test
      model_changes:
        module: {kind: own_models.looped.Looped, num_loops: 4}
      seq_len: 32
      batch_size: 8
      microbatch_size: 2
      num_steps: 20
      schedule: {warmup_steps: 2}
    resources: {tasks: 1}
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: train.checkpoint, tokenizer: tokenizer.tokenizer, heldout: tokens.heldout}
    sharding: {mode: whole}
