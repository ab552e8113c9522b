# End to end: A chat model from a crawl or data set, on a budget
#
# Data, tokenizer, pretraining, SFT and DPO, an evaluation after each training, sample answers and an export. The budget
# chooses how much of the documents is read, vocabulary, model, context, steps, resources and time limits; any value
# that is written here or given by --set stays (docs/reference/scaling.md).
#
#     tokenmill run chat-model --run-dir runs/chat --minutes 5 --documents sample://pages \
#         --conversations sample://chat --preferences sample://preferences
#     tokenmill chat runs/chat --temperature 0.7
#
# - Your own data: --minutes 30 --documents my-texts --conversations chat.jsonl --preferences pairs.jsonl
# - On GPUs: --hours 4 --gpus 8 --hardware h100
# - Another language: --language de (docs/reference/filtering.md)
name: chat-model

language: null  # English; or another, or a list: de, [de, en, zh]

budget: {}  # minutes (30) or hours; gpus (0), hardware (the site's), cpus (8 for each GPU, or this machine's)

inputs:
  documents: null      # commoncrawl://DUMP, hf://datasets/OWNER/NAME, or files: WARC or any documents
  robots_txt: []  # WARC files with robots.txt records, or none; else the dump's own (docs/reference/compliance.md)
  conversations: null  # rows with messages, or with prompt and completion
  preferences: []      # rows with prompt, chosen and rejected; without them the run ends after SFT, and says so
  items: []            # a suite such as high-signal, benchmarks by name, or files; also for decontamination
  # A tokenizer that exists and has the tokens of ChatML; else one is trained.
  tokenizer: []
  url_lists: configs/data/url_lists  # blocklists of domains, URLs and words

options: [minutes, hours, language, text-column, report-to]

jobs:
  url_list:
    entry: tokenmill.data.url_jobs.run_compile
    inputs: {lists: url_lists}
    sharding: {mode: whole}
  # Long documents are split, so that the filters judge books as they judge pages, and parts can be held out.
  clean:
    entry: tokenmill.data.pipeline.run
    inputs: {source: documents, lists: url_list.lists}
    config:
      reader: {input: source}
      keep_structure: true  # code, tables and formulas pass whole (docs/reference/filtering.md)
      keep_prose: true  # dialogue and figures are no reason to drop a text
      blocks:
        - {kind: url, list_path: "input:lists"}
        - {kind: extract, extractor: fast, only_html: true}
        - {kind: split, max_characters: 20_000}
        - {kind: language, languages: [en], most_characters: 2000}
        - {kind: gopher_repetition}
        - {kind: gopher_quality}
        - {kind: pii}
        - {kind: structure_quality}
        - {kind: consent, unrecorded: keep}  # drops opt-outs; warns of documents that are no web pages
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

  # Documents that hold an item of the reported benchmarks are dropped.
  item_index:
    entry: tokenmill.data.decontaminate_jobs.run_index
    inputs: {items: items}
    config: {allow_empty: true}
    sharding: {mode: whole}
  decontaminate:
    entry: tokenmill.data.decontaminate_jobs.run_filter
    inputs: {documents: dedup.documents, index: item_index.index}
    sharding: {over: documents}

  tokenizer:
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: decontaminate.documents}
    config:
      min_bytes_per_id: 256
      special_tokens: ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
      stop_tokens: ["<|im_end|>"]
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: decontaminate.documents, tokenizer: tokenizer.tokenizer}
    sharding: {over: documents}

  # Conversations and preferences are read before the pretraining, so that bad rows stop the run early.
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
    after: [examples, pairs]  # which would also disturb its measurement of a CPU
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
        rules:  # pretraining never saw the tokens of the template; at one rate, most answers would not end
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

  # The same text and the same prompts for all three, so that their scores can be compared.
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
