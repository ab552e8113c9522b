# Training: Continued pretraining of a published model
#
# The model keeps its architecture, context length, tokenizer and sampling defaults (docs/guide/pretrain.md).
#
#     tokenmill run continue-pretraining --model HuggingFaceTB/SmolLM2-135M-Instruct --data runs/documents
#
# - A budget other than one pass over the documents: --budget-tokens 500M
# - Replay of general text, against forgetting: --general DOCUMENTS
# - New tokens, one a line: --set new_tokens.tokens_path=FILE
# - On GPUs: --gpus 8
name: continue-pretraining

inputs:
  model: null      # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null  # only for a checkpoint: RUN:job.tokenizer
  documents: null  # the new text
  general: []      # general text, like that of the model's pretraining

options:
  - {name: budget-tokens, key: jobs.train.config.budget_tokens, help: Tokens to train on; without it one pass.}
  - steps
  - lr
  - batch-size
  - seq-len
  - text-column
  - tp
  - fsdp
  - save-steps
  - report-to

jobs:
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer}
    config: {heldout_share: 0.02, min_heldout_documents: 8, end_of_text: true}
    sharding: {over: documents}
  general-tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: general, tokenizer: tokenizer}
    config: ${jobs.tokens.config}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.continued.run
    inputs:
      checkpoint: model
      tokens: tokens.train
      heldout: tokens.heldout
      general: general-tokens.train
      general_heldout: general-tokens.heldout
    layout: gang
    config:
      budget_tokens: 0    # one pass over the new text
      replay_share: auto  # a quarter, if there is general text
      trainer: {seq_len: 1024, microbatch_size: 1}
    resources: {tasks: 1, memory_bytes: 8_000_000_000}
  export:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: train.checkpoint, tokenizer: tokenizer}
    sharding: {mode: whole}
