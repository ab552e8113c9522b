# Data: Synthetic pretraining data, as in Cosmopedia
#
# From seed documents to token shards. After Ben Allal et al. 2024 (huggingface.co/blog/cosmopedia,
# github.com/huggingface/cosmopedia): web samples in topic clusters, prompts by audience and format, sampling at
# temperature 0.6, MinHash deduplication, decontamination by 10-grams of benchmarks.
#
#     tokenmill run synthetic --data DOCUMENTS --model FOLDER_OR_GGUF
#
# For a served model, copy this recipe and give the job generate an endpoint: see docs/reference/inference.md.
name: synthetic

inputs:
  seeds: null          # documents of one language: JSON lines with a text
  model: null          # a model with a chat template: a Hugging Face folder, a GGUF file, or a checkpoint
  tokenizer: null      # only for a checkpoint: its tokenizer.json; other models bring theirs
  evaluation_sets: []  # suites or benchmarks by name, or files, whose items must not be in the text
  # A tokenizer for the token shards: a tokenizer.json, a folder or OWNER/NAME on the Hub; else one is trained.
  tokenizer-of-text: []

options: [text-column, vocab-size, validation-share, max-new-tokens, temperature, tp]

jobs:
  topics:
    entry: tokenmill.data.selection.topic_jobs.run_topics
    inputs: {documents: seeds}
    config:
      num_documents: 5000
      shape: {num_topics: 24, num_terms: 1024}
    sharding: {mode: whole}
  prompts:
    entry: tokenmill.data.selection.prompts.run_prompts
    inputs: {documents: seeds, topics: topics.topics}
    config: {prompts_per_seed: 3, extract_characters: 1200}
    sharding: {over: documents}

  # The prompt becomes metadata (input_text), and the answer the text. Our engine has no repetition penalty; repetitive
  # text is dropped below.
  generate:
    entry: tokenmill.inference.batch.job.run
    inputs: {documents: prompts.documents, checkpoint: model, tokenizer: tokenizer}
    config:
      as_chat: true
      column: text
      max_new_tokens: 2500
      sampling: {temperature: 0.6, top_p: 0.95, top_k: 50, seed: 0}
    sharding: {over: documents}
    resources: {memory_bytes: 4_000_000_000}

  # Drops self-references of the model, and loops. The expressions are this project's choice.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {documents: generate.documents}
    config:
      blocks:
        - kind: regex
          pattern: "(?i)\\bas an? (ai|artificial intelligence|(large )?language model)\\b|\\bI('m| am) sorry, but I\\b"
          reason: model_speaks
        - {kind: gopher_repetition}
  clusters:
    entry: tokenmill.data.dedup.minhash.run_together
    inputs: {documents: clean.documents}
    layout: gang
    resources: {tasks: 1}
  dedup:
    entry: tokenmill.data.dedup.minhash.run_filter
    inputs: {documents: clean.documents, clusters: clusters.clusters}
    sharding: {over: documents}
  items:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: evaluation_sets}
    config: {ngram_words: 10}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: dedup.documents, index: items.index}
    sharding: {over: documents}

  tokenizer-of-text:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config: {vocab_size: 8192}
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer-of-text.tokenizer}
    config: {heldout_share: 0.01}
    sharding: {over: documents}
