# Data: FineWeb-Edu's selection by an educational classifier
#
# From clean English documents to the educational ones and their token shards. Penedo et al. 2024, "The FineWeb
# Datasets", arXiv 2406.17557, section 4. The classifier reads the first 512 tokens and gives a score of about 0 to 5.
# FineWeb-Edu keeps what rounds to 3 or more (huggingface/cosmopedia, classification/run_edu_bert.py, has the rounding).
#
#     tokenmill run fineweb-edu --data FINEWEB_RUN:decontaminate.documents
#
# - On GPUs: --job score --gpus 8
# - What rounds to 2 or more: --set jobs.score.config.blocks.0.min_score=1.5
name: fineweb-edu

inputs:
  documents: null  # the output of the recipe fineweb, FineWeb's Parquet files, or any English documents
  classifier: hf://HuggingFaceFW/fineweb-edu-classifier  # a folder, or OWNER/NAME on the Hub
  # A tokenizer that exists: a tokenizer.json, a model's folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer: []

options: [text-column, vocab-size, validation-share]

jobs:
  import-classifier:
    entry: tokenmill.data.trained.encoder_files.run_import
    inputs: {model: classifier}
    sharding: {mode: whole}
  # Dropped documents keep their score, in the port rejected.
  score:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: documents, model: import-classifier.model}
    config:
      reader: {input: documents}
      blocks:
        - {kind: encoder, model_path: "input:model", max_tokens: 512, min_score: 2.5}
    sharding: {over: documents}

  # Token shards. FineWeb-Edu uses the tokenizer of GPT-2: --tokenizer openai-community/gpt2
  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: score.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: score.documents, tokenizer: tokenizer.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
