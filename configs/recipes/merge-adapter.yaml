# Alignment: Merging of a LoRA or QLoRA adapter into the base model
#
# Adds an adapter in PEFT's format to a model's weights (docs/reference/fine-tuning.md).
#
#     tokenmill run merge-adapter --run-dir runs/merged --model MODEL --adapter FOLDER
#     tokenmill chat runs/merged
#
# A QLoRA adapter that does not record its 4-bit base, as from PEFT: --set jobs.merge.config.nf4=true
name: merge-adapter

inputs:
  model: null          # OWNER/NAME on the Hub, a run, a Hugging Face folder, a GGUF file or a checkpoint
  tokenizer: null      # only for a checkpoint: RUN:job.tokenizer
  adapter: null        # a folder with adapter_config.json, OWNER/NAME on the Hub, or RUN:job.adapter

jobs:
  merge:
    entry: tokenmill.alignment.adapters.run_merge
    inputs: {checkpoint: model, tokenizer: tokenizer, adapter: adapter}
    config:
      nf4: null        # as the adapter records
    sharding: {mode: whole}
    resources: {memory_bytes: 6_000_000_000}
