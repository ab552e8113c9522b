# Training: nanoGPT's character-level Shakespeare, on a CPU
#
# The settings of github.com/karpathy/nanoGPT (config/train_shakespeare_char.py and the README's flags): 4 layers, 4
# heads, width 128, a context of 64 characters, batch size 12, 2,000 steps, no dropout; held-out loss 1.88.
#
# The model is ours: RoPE, and a gated MLP of three eighths of the weights, which learns faster and more. Tokens are
# bytes: with no more than 257 ids the tokenizer has no merges.
#
#     tokenmill run shakespeare --data DOCUMENTS --heldout HELDOUT_DOCUMENTS
name: shakespeare

inputs:
  text: null     # training documents: the first nine tenths of tiny Shakespeare
  heldout: null  # validation documents: the rest
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, tp, pp, fsdp, save-steps, report-to,
          {name: vocab-size, key: [jobs.tokenizer.config.vocab_size, jobs.train.config.model.vocab_size]}]

jobs:
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: text}
    config: {vocab_size: 257}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: text, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}
  heldout_tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: heldout, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.0}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: heldout_tokens.train}
    layout: gang
    config:
      model:
        vocab_size: 257
        hidden_size: 128
        num_layers: 4
        num_heads: 4
        num_kv_heads: 4
        head_dim: 32
        intermediate_size: 128
      seq_len: 64
      batch_size: 12
      microbatch_size: 12
      num_steps: 2000
      schedule: {shape: cosine, peak_learning_rate: 1e-3, warmup_steps: 100, min_ratio: 0.1}
      optimizer: {beta2: 0.99}
      heldout_every_steps: 500
      heldout_sequences: 1000
      checkpoint_every_steps: 1000
      log_every_steps: 100
    resources: {tasks: 1}
