# Training: Context extension to 32K tokens by context parallelism
#
# Continues a model that was trained on short sequences: context parallelism over four ranks (zigzag ring attention,
# arXiv 2310.01889) and a larger RoPE base (arXiv 2309.16039, section 2). For one node of eight GPUs: 32,768 tokens
# per sequence, half a million per step. Activations are recomputed if the GPUs' memory needs it.
#
#     tokenmill run long-context --data SHARDS --heldout HELDOUT_SHARDS --model MODEL
#
# - RULER before and after: --set benchmarks.suite=long-context --tokenizer TOKENIZER
#
# - Another model than SmolLM2-135M, with a RoPE base that grows like its context:
#   --set 'jobs.train.config.model={rope_theta: auto}'
name: long-context

inputs:
  tokens: null      # token shards of long documents
  heldout: null     # validation token shards; those of the run, if --data names one
  checkpoint: null  # of the model, from the recipe pretrained or another training
  tokenizer: []     # only for benchmarks of a checkpoint

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, tp, pp, fsdp, save-steps, report-to]

jobs:
  train:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens, heldout: heldout, checkpoint: checkpoint}
    layout: gang
    config:
      model:
        vocab_size: 49_152
        hidden_size: 576
        num_layers: 30
        num_heads: 9
        num_kv_heads: 3
        head_dim: 64
        intermediate_size: 1536
        rope_theta: 500_000.0
      dtype: bfloat16
      seq_len: 32_768
      batch_size: 16
      microbatch_size: 1
      num_steps: 1000
      packing: best_fit
      mask_documents: true
      num_workers: 2
      parallel: {cp: 4}
      schedule: {shape: linear, peak_learning_rate: 1e-4, warmup_steps: 50, min_ratio: 0.0}
      heldout_every_steps: 100
      heldout_sequences: 16
    resources: {tasks: 8, gpus: 1, time_seconds: 43_200}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    before: {checkpoint: checkpoint, tokenizer: tokenizer}
    after: {checkpoint: train.checkpoint, tokenizer: tokenizer}
  context: "${jobs.train.config.seq_len}"  # also before, when the model was not trained for it
  resources: {gpus: "${jobs.train.resources.gpus:-0}"}
