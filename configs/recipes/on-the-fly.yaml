# Training: Pretraining with on-the-fly tokenization
#
# Documents are tokenized when they are read: no token shards, the same samples in the same order. The index holds the
# length of each document in tokens, 20 bytes a document. Documents are cut only where they are longer than a sequence
# (best-fit packing: arXiv 2404.10830).
#
#     tokenmill run on-the-fly --data DOCUMENTS --tokenizer tokenizer.json
name: on-the-fly

inputs:
  documents: null  # document files or JSON lines: seekable formats only
  tokenizer: null  # a tokenizer.json

options: [steps, lr, warmup-steps, batch-size, microbatch-size, seq-len, vocab-size, tp, pp, fsdp, save-steps,
          report-to]

jobs:
  index:
    entry: tokenmill.data.text_index.run_index
    inputs: {documents: documents, tokenizer: tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
  train:
    entry: tokenmill.training.on_the_fly.run
    inputs: {tokens: index.train, heldout: index.heldout, documents: documents, tokenizer: tokenizer}
    layout: gang
    config:
      trainer:
        preset: nano
        seq_len: 256
        batch_size: 8
        microbatch_size: 4
        num_steps: 400
        packing: best_fit
        num_workers: 2
    resources: {tasks: 2}
