# End to end: All of SmolLM3 3B, from documents to chat model
#
# Three data stages over 11 trillion tokens on 384 GPUs, two context extensions, mid-training, SFT, APO, merge, evaluation
# and export. It has not been run at full size; docs/reference/smollm3.md lists how it differs from the published training.
#
# Sizes, rates and weights are those of Hugging Face's SmolLM3 team: github.com/huggingface/smollm
# (text/pretraining/smollm3) up to 64K, github.com/huggingface/alignment-handbook (recipes/smollm3) from there on, and
# https://huggingface.co/blog/smollm3 for the merge and YaRN.
#
#     tokenmill run smollm3-whole --laptop
#
# - At full size: --data DOCUMENTS --items high-signal --suite reasoning --site SITE
name: smollm3-whole

inputs:
  documents: null  # a folder for each source of the mixtures: fineweb-edu, dclm and so on
  tokenizer: hf://HuggingFaceTB/SmolLM3-3B  # with the chat template of SFT and APO
  items: []  # a suite such as high-signal, benchmarks by name, or files
  reasoning:  # conversations of the mid-training
    - hf://datasets/HuggingFaceTB/smoltalk2#config=Mid#split=Llama_Nemotron_Post_Training_Dataset_reasoning_r1
    - hf://datasets/HuggingFaceTB/smoltalk2#config=Mid#split=OpenThoughts3_1.2M
  conversations:  # of SFT, in the order of their source_weights
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_smol_magpie_ultra_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=OpenHermes_2.5_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=OpenThoughts3_1.2M_no_think_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_multilingual8_Qwen3_32B_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=OpenThoughts3_1.2M_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_everyday_conversations_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_systemchats_30k_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=tulu_3_sft_personas_instruction_following_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=hermes_function_calling_v1_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_multilingual_8languages_lang_5_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=table_gpt_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=Mixture_of_Thoughts_science_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_explore_instruct_rewriting_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_smol_rewrite_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_smollm3_smol_summarize_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=LongAlign_64k_context_lang_annotated_lang_6_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=multi_turn_reasoning_if_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_everyday_convs_reasoning_Qwen3_32B_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smoltalk_systemchats_Qwen3_32B_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=xlam_traces_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=smolagents_toolcalling_traces_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=s1k_1.1_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=LongAlign_64k_Qwen3_32B_yarn_131k_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=aya_dataset_Qwen3_32B_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=SFT#split=table_gpt_Qwen3_32B_think
  preferences:  # of APO, in the order of their source_weights
    - hf://datasets/HuggingFaceTB/smoltalk2#config=Preference#split=llama_3.1_tulu_3_8b_preference_mixture_no_think
    - hf://datasets/HuggingFaceTB/smoltalk2#config=Preference#split=tulu_3_8b_pref_mix_Qwen3_32B_Qwen3_0.6B_think

jobs:
  tokenizer:  # trained only if the input of this name is []
    entry: tokenmill.data.tokenize.run_train
    inputs: {documents: documents}
    config:
      vocab_size: ${jobs.stage1.config.model.vocab_size}
      special_tokens: ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
      stop_tokens: ["<|im_end|>"]
    sharding: {mode: whole}
  tokens:
    entry: tokenmill.data.tokenize.run
    inputs: {documents: documents, tokenizer: tokenizer.tokenizer}
    config: {by_source: true, end_of_text: true, heldout_share: 1.0e-6}
    sharding: {over: documents}

  # Pretraining. The stages share one schedule and one count of steps, and each source goes on where it stopped.
  stage1:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout}
    after: [mid-examples, sft-examples, pairs]  # so that bad rows stop the run weeks sooner
    layout: gang
    config:
      <<: &pretraining
        mask_documents: true
        mask_document_starts: true
        optimizer:
          beta2: 0.95
          weight_decay: 0.1
          rules: [{names: '^embed\.weight$', weight_decay_factor: 0.0}, {min_dims: 1}]  # norms decay too
        seed: 6
        exact_shares: true
        num_workers: 2
        heldout_every_steps: 2000
        checkpoint_every_steps: 2000
      model:
        vocab_size: 128_256
        hidden_size: 2048
        num_layers: 36
        num_heads: 16
        num_kv_heads: 4
        head_dim: 128
        init_std: 0.02
        intermediate_size: 11_008
        norm_eps: 1.0e-6
        rope_theta: 50_000.0
        no_rope_layers: [3, 7, 11, 15, 19, 23, 27, 31, 35]
      seq_len: 4096
      shuffle_len: 65_536  # the longest context, so that the extensions can go on with unread text
      batch_size: 576
      microbatch_size: 3
      parallel: {tp: 2, sequence_parallel: true}
      schedule: {shape: wsd, from_zero: true, peak_learning_rate: 2e-4, warmup_steps: 2000,
                 decay_shape: linear, decay_steps: 522_000, decay_end_step: 4_720_001, min_ratio: 0.0}
      num_steps: 3_450_000
      mixture: {
        # web and reference
        tokens/fineweb-edu: 0.333, tokens/dclm: 0.37, tokens/pes2o: 0.02, tokens/wiki: 0.001,
        tokens/stackexchange: 0.004,
        # other languages
        tokens/fw2-fra: 0.016, tokens/fw2-spa: 0.02, tokens/fw2-deu: 0.022, tokens/fw2-ita: 0.0105,
        tokens/fw2-por: 0.01, tokens/fw2-cmn: 0.01, tokens/fw2-rus: 0.01, tokens/fw2-fas: 0.003,
        tokens/fw2-jpn: 0.00325, tokens/fw2-kor: 0.00325, tokens/fw2-hin: 0.00325, tokens/fw2-tha: 0.00325,
        tokens/fw2-vie: 0.00325, tokens/fw2-ell: 0.00225,
        # maths
        tokens/infiwebmath: 0.01, tokens/finemath: 0.017,
        # code
        tokens/stack-v2-python: 0.025, tokens/stack-v2-java: 0.013, tokens/stack-v2-javascript: 0.013,
        tokens/stack-v2-c: 0.007, tokens/stack-v2-cpp: 0.018, tokens/stack-v2-c-sharp: 0.006,
        tokens/stack-v2-php: 0.006, tokens/stack-v2-typescript: 0.003, tokens/stack-v2-swift: 0.001,
        tokens/stack-v2-sql: 0.004, tokens/stack-v2-ruby: 0.0008, tokens/stack-v2-markdown: 0.005,
        tokens/stack-v2-html: 0.006, tokens/stack-v2-rust: 0.0008, tokens/stack-v2-go: 0.0005,
        tokens/stack-v2-shell: 0.0007, tokens/pull-requests: 0.006, tokens/kaggle: 0.0005,
        tokens/jupyter-scripts: 0.0055, tokens/github-issues: 0.0032,
      }
    resources: &gpus {tasks: 384, gpus: 1, time_seconds: 86_400, segments: 20}
  stage2:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, checkpoint: stage1.checkpoint}
    layout: gang
    config:
      <<: &continued
        <<: *pretraining
        start: state
        seq_len: ${jobs.stage1.config.seq_len}
        shuffle_len: ${jobs.stage1.config.shuffle_len}
        batch_size: ${jobs.stage1.config.batch_size}
        microbatch_size: ${jobs.stage1.config.microbatch_size}
        parallel: ${jobs.stage1.config.parallel}
        schedule: ${jobs.stage1.config.schedule}
      num_steps: 4_198_000
      mixture: {
        # web and reference
        tokens/fineweb-edu: 0.3, tokens/dclm: 0.33, tokens/pes2o: 0.016, tokens/wiki: 0.001,
        tokens/stackexchange: 0.002,
        # other languages
        tokens/fw2-fra: 0.016, tokens/fw2-spa: 0.02, tokens/fw2-deu: 0.0232, tokens/fw2-ita: 0.0105,
        tokens/fw2-por: 0.01, tokens/fw2-cmn: 0.01, tokens/fw2-rus: 0.01, tokens/fw2-fas: 0.002,
        tokens/fw2-jpn: 0.00325, tokens/fw2-kor: 0.00325, tokens/fw2-hin: 0.00325, tokens/fw2-tha: 0.00325,
        tokens/fw2-vie: 0.00005, tokens/fw2-ell: 0.00225,
        # maths
        tokens/infiwebmath: 0.01, tokens/finemath: 0.01, tokens/infiwebmath-4plus: 0.01, tokens/finemath-4plus: 0.02,
        tokens/megamath-web-pro: 0.02, tokens/megamath-qa-qwen: 0.0008, tokens/megamath-text-code-block: 0.02,
        # code
        tokens/stack-edu-python: 0.025, tokens/stack-edu-java: 0.01725, tokens/stack-edu-javascript: 0.01625,
        tokens/stack-edu-c: 0.007, tokens/stack-edu-cpp: 0.018, tokens/stack-edu-c-sharp: 0.006,
        tokens/stack-edu-php: 0.004, tokens/stack-v2-typescript: 0.003, tokens/stack-v2-swift: 0.001,
        tokens/stack-edu-sql: 0.006, tokens/stack-v2-ruby: 0.0002, tokens/stack-edu-markdown: 0.00611,
        tokens/stack-v2-html: 0.00614, tokens/stack-v2-rust: 0.0008, tokens/stack-v2-go: 0.0005,
        tokens/stack-v2-shell: 0.0001, tokens/pull-requests: 0.0114, tokens/kaggle: 0.0005,
        tokens/jupyter-scripts: 0.01, tokens/github-issues: 0.004,
      }
    resources: {<<: *gpus, segments: 5}
  stage3:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, checkpoint: stage2.checkpoint}
    layout: gang
    config:
      <<: *continued
      num_steps: 4_720_000
      mixture: {
        # web and reference
        tokens/fineweb-edu: 0.2, tokens/dclm: 0.3, tokens/pes2o: 0.002, tokens/wiki: 0.0002, tokens/mwiki: 0.008,
        tokens/cosmopedia2: 0.004, tokens/stackexchange: 0.001,
        # other languages
        tokens/fw2-fra: 0.018, tokens/fw2-spa: 0.022, tokens/fw2-deu: 0.023, tokens/fw2-ita: 0.0125,
        tokens/fw2-por: 0.0045, tokens/fw2-cmn: 0.01, tokens/fw2-rus: 0.01, tokens/fw2-fas: 0.009,
        tokens/fw2-jpn: 0.0032, tokens/fw2-kor: 0.0032, tokens/fw2-hin: 0.0032, tokens/fw2-tha: 0.0032,
        tokens/fw2-vie: 0.00005, tokens/fw2-ell: 0.0022,
        # maths
        tokens/infiwebmath: 0.002, tokens/finemath: 0.002, tokens/infiwebmath-4plus: 0.02, tokens/finemath-4plus: 0.025,
        tokens/megamath-web-pro: 0.014, tokens/megamath-qa-qwen: 0.002, tokens/megamath-text-code-block: 0.05,
        # code
        tokens/stack-edu-python: 0.07, tokens/stack-edu-java: 0.018, tokens/stack-edu-javascript: 0.018,
        tokens/stack-edu-c: 0.008, tokens/stack-edu-cpp: 0.044, tokens/stack-edu-c-sharp: 0.006,
        tokens/stack-edu-php: 0.006, tokens/stack-edu-typescript: 0.003, tokens/stack-edu-swift: 0.002,
        tokens/stack-edu-sql: 0.013, tokens/stack-edu-ruby: 0.001, tokens/stack-edu-markdown: 0.005,
        tokens/stack-v2-html: 0.0102, tokens/stack-edu-rust: 0.001, tokens/stack-edu-go: 0.0005,
        tokens/stack-edu-shell: 0.006, tokens/pull-requests: 0.005, tokens/kaggle: 0.0006,
        tokens/jupyter-scripts: 0.012, tokens/github-issues: 0.004,
        # reasoning
        tokens/openmathinstruct-2: 0.005, tokens/openmathreasoning-4k: 0.005, tokens/opencodereasoning-4k: 0.0005,
        tokens/natural-reasoning: 0.001, tokens/tinygsm-problem-solving: 0.003, tokens/tinygsm-2students: 0.003,
        tokens/dolmino-gsm8k: 0.0004, tokens/dolmino-math-synth: 0.0002,
      }
    resources: {<<: *gpus, segments: 4}

  # Context extension. Each job starts from the weights alone, with a larger RoPE base.
  long32k:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, checkpoint: stage3.checkpoint}
    layout: gang
    config:
      <<: *pretraining
      model: {rope_theta: 2_000_000.0}
      seq_len: 32_768
      shuffle_len: ${jobs.stage1.config.shuffle_len}
      batch_size: 72
      microbatch_size: 1
      parallel: {tp: 2, cp: 4, sequence_parallel: true}
      schedule: {shape: cosine, from_zero: true, peak_learning_rate: 2e-5, warmup_steps: 1000, min_ratio: 0.0}
      num_steps: 20_000
      mixture: {
        # web and reference
        tokens/fineweb-edu: 0.1253669, tokens/dclm: 0.2686434, tokens/pes2o: 0.001791, tokens/wiki: 0.0001791,
        tokens/mwiki: 0.0071638, tokens/cosmopedia2: 0.0035819, tokens/stackexchange: 0.0008955,
        # other languages
        tokens/fw2-hq-fra: 0.0161186, tokens/fw2-hq-spa: 0.0197005, tokens/fw2-hq-deu: 0.020596,
        tokens/fw2-hq-ita: 0.0111935, tokens/fw2-hq-por: 0.0040297, tokens/fw2-hq-cmn: 0.0089548,
        tokens/fw2-hq-rus: 0.0089548, tokens/fw2-hq-arb: 0.0080593, tokens/fw2-hq-jpn: 0.0028655,
        tokens/fw2-kor: 0.0028655, tokens/fw2-hin: 0.0028655, tokens/fw2-tha: 0.0028655, tokens/fw2-hq-vie: 0.0000448,
        tokens/fw2-hq-ell: 0.0019701,
        # maths
        tokens/infiwebmath-3plus: 0.001791, tokens/finemath-3plus: 0.001791, tokens/infiwebmath-4plus: 0.0179096,
        tokens/finemath-4plus: 0.0223869, tokens/megamath-web-pro: 0.0125367, tokens/megamath-qa-qwen: 0.001791,
        tokens/megamath-text-code-block: 0.0626834,
        # code
        tokens/stack-edu-python: 0.080593, tokens/stack-edu-java: 0.0161186, tokens/stack-edu-javascript: 0.0161186,
        tokens/stack-edu-c: 0.0071638, tokens/stack-edu-cpp: 0.039401, tokens/stack-edu-c-sharp: 0.0053729,
        tokens/stack-edu-php: 0.0053729, tokens/stack-edu-typescript: 0.0026864, tokens/stack-edu-swift: 0.001791,
        tokens/stack-edu-sql: 0.0116412, tokens/stack-edu-ruby: 0.0008955, tokens/stack-edu-markdown: 0.0044774,
        tokens/stack-edu-html: 0.0091339, tokens/stack-edu-rust: 0.0008955, tokens/stack-edu-go: 0.0004477,
        tokens/stack-edu-shell: 0.0053729, tokens/pull-requests: 0.0044774, tokens/kaggle: 0.0005373,
        tokens/jupyter-scripts: 0.0107457, tokens/github-issues: 0.0035819,
        # reasoning
        tokens/openmathinstruct-2: 0.0223869, tokens/openmathreasoning-4k: 0.0044774,
        tokens/opencodereasoning-4k: 0.0004477, tokens/natural-reasoning: 0.0008955,
        tokens/tinygsm-problem-solving: 0.0026864, tokens/tinygsm-2students: 0.0026864, tokens/reasoning-nochatml: 0.09,
        tokens/reasoning-tulu-chatml: 0.01,
      }
    resources: {<<: *gpus, tasks: 96, segments: 2}
  long64k:
    entry: tokenmill.training.trainer.run
    inputs: {tokens: tokens.train, heldout: tokens.heldout, checkpoint: long32k.checkpoint}
    layout: gang
    config:
      <<: *pretraining
      model: {rope_theta: 5_000_000.0}
      seq_len: 65_536
      shuffle_len: ${jobs.stage1.config.shuffle_len}
      batch_size: 36
      microbatch_size: 1
      parallel: ${jobs.long32k.config.parallel}
      schedule: ${jobs.long32k.config.schedule}
      num_steps: 22_000
      mixture: {
        # web and reference
        tokens/fineweb-edu: 0.1519317, tokens/dclm: 0.2466434, tokens/pes2o: 0.001791, tokens/wiki: 0.0001791,
        tokens/mwiki: 0.0021638, tokens/cosmopedia2: 0.0035819, tokens/stackexchange: 0.0008955,
        # other languages
        tokens/fw2-hq-fra: 0.0161186, tokens/fw2-hq-spa: 0.0197005, tokens/fw2-hq-deu: 0.020596,
        tokens/fw2-hq-ita: 0.0111935, tokens/fw2-hq-por: 0.0040297, tokens/fw2-hq-cmn: 0.0089548,
        tokens/fw2-hq-rus: 0.0089548, tokens/fw2-hq-arb: 0.0080593, tokens/fw2-hq-jpn: 0.0018655,
        tokens/fw2-kor: 0.0018655, tokens/fw2-hin: 0.0028655, tokens/fw2-tha: 0.0028655, tokens/fw2-hq-vie: 0.0000448,
        tokens/fw2-hq-ell: 0.0009701,
        # maths
        tokens/infiwebmath-3plus: 0.001791, tokens/finemath-3plus: 0.001791, tokens/infiwebmath-4plus: 0.0079096,
        tokens/finemath-4plus: 0.0223869, tokens/megamath-web-pro: 0.0105367, tokens/megamath-qa-qwen: 0.001791,
        tokens/megamath-text-code-block: 0.0467739,
        # code
        tokens/stack-edu-python: 0.0646834, tokens/stack-edu-java: 0.0161186, tokens/stack-edu-javascript: 0.0161186,
        tokens/stack-edu-c: 0.0071638, tokens/stack-edu-cpp: 0.039401, tokens/stack-edu-c-sharp: 0.0053729,
        tokens/stack-edu-php: 0.0053729, tokens/stack-edu-typescript: 0.0026864, tokens/stack-edu-swift: 0.001791,
        tokens/stack-edu-sql: 0.0116412, tokens/stack-edu-ruby: 0.0008955, tokens/stack-edu-markdown: 0.0044774,
        tokens/stack-edu-html: 0.0091339, tokens/stack-edu-rust: 0.0008955, tokens/stack-edu-go: 0.0004477,
        tokens/stack-edu-shell: 0.0053729, tokens/pull-requests: 0.0044774, tokens/kaggle: 0.0005373,
        tokens/github-issues: 0.0015819,
        # reasoning
        tokens/openmathinstruct-2: 0.0243869, tokens/openmathreasoning-4k: 0.0124774,
        tokens/opencodereasoning: 0.0004477, tokens/natural-reasoning: 0.0008955,
        tokens/tinygsm-problem-solving: 0.0026864, tokens/tinygsm-2students: 0.0026864, tokens/reasoning-nochatml: 0.08,
        tokens/reasoning-tulu-chatml: 0.01, tokens/wiki-mcq: 0.04, tokens/code-sft-tulu-nemotron: 0.02,
      }
    resources: {<<: *gpus, tasks: 96, segments: 2}

  # Mid-training on reasoning traces, in ChatML and with the loss on all tokens.
  mid-examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: reasoning, tokenizer: tokenizer.tokenizer}
    config: {kind: conversations, chat_template: chatml, loss_on: all, max_tokens: 32_768, truncation: keep_start,
             keep_flawed_rows: true, heldout_share: 0.0}
    sharding: {over: rows}
    resources: {tasks: 256}
  mid:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: long64k.checkpoint, tokenizer: mid-examples.tokenizer, examples: mid-examples.examples}
    layout: gang
    config:
      <<: &tuning
        schedule: cosine
        schedule_from_zero: true
        min_ratio: 0.1
        optimizer: {beta2: 0.999, weight_decay: 0.0, max_gradient_norm: 0.2}
        seed: 42
      batch_sequences: 128
      packing_parts: 48
      last_batch_multiple: 64  # the published GPUs, among which TRL divides an epoch's last step evenly
      num_epochs: 5
      learning_rate: 2e-5
      warmup_share: 0.03
    resources: {<<: *gpus, tasks: 64, segments: 6}

  # SFT, in the tokenizer's own template and with the loss on the answers.
  sft-examples:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: conversations, tokenizer: tokenizer.tokenizer}
    config:
      kind: conversations
      source_weights: [0.5, 0.5, 0.4, 0.3, 0.02, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]
      loss_on: generation
      max_tokens: 65_536
      truncation: keep_start
      keep_flawed_rows: true
      heldout_share: 0.0
    sharding: {over: rows}
    resources: {tasks: 256}
  sft:
    entry: tokenmill.alignment.sft.run
    inputs: {checkpoint: mid.checkpoint, tokenizer: sft-examples.tokenizer, examples: sft-examples.examples}
    layout: gang
    config:
      <<: *tuning
      batch_sequences: 128
      packing_parts: 12
      last_batch_multiple: 64
      num_epochs: 5
      learning_rate: 2e-5
      warmup_share: 0.03
    resources: {<<: *gpus, tasks: 64, segments: 2}

  # Anchored preference optimization (arXiv 2408.06266).
  pairs:
    entry: tokenmill.alignment.prepare.run
    inputs: {rows: preferences, tokenizer: sft-examples.tokenizer}
    config:
      kind: preferences
      source_weights: [0.5, 0.25]
      max_tokens: 24_576
      keep_flawed_rows: true
      heldout_share: 0.0
      # The published config leaves these three to the defaults of TRL 0.x.
      max_prompt_tokens: 512
      truncation: keep_end
      loss_on: completion
    sharding: {over: rows}
  reference:
    entry: tokenmill.alignment.preferences.reference.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: sft-examples.tokenizer, examples: pairs.examples}
    sharding: {mode: count, count: "${jobs.apo.resources.tasks}"}
    resources: {gpus: 1, memory_bytes: 32_000_000_000, time_seconds: 14_400}
  apo:
    entry: tokenmill.alignment.preferences.dpo.run
    inputs: {checkpoint: sft.checkpoint, tokenizer: sft-examples.tokenizer, examples: reference.examples}
    layout: gang
    config:
      <<: *tuning
      loss: apo_zero
      beta: 0.05
      batch_size: 32
      last_batch_multiple: 16
      num_epochs: 1
      learning_rate: 1e-6
      warmup_share: 0.1
      keep_checkpoints_every_steps: 1000  # our choice
    resources: {<<: *gpus, tasks: 16, segments: 2}

  # The mean of APO's checkpoints, with a tenth of the base model to restore the long context.
  merge:
    entry: tokenmill.training.checkpointing.average.run
    inputs: {apo: apo.checkpoints, long: long64k.checkpoint, tokenizer: sft-examples.tokenizer}
    config: {inputs: [apo, long], weights: [0.9, 0.1], config_from: apo}
    sharding: {mode: whole}
    resources: {memory_bytes: 16_000_000_000}

  evaluate-base:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: long64k.checkpoint, tokenizer: tokenizer.tokenizer, heldout: tokens.heldout, items: items}
    sharding: {mode: whole}
    resources: {gpus: 1, memory_bytes: 32_000_000_000, time_seconds: 14_400}
  evaluate:
    entry: tokenmill.evaluation.runner.run
    inputs: {checkpoint: merge.checkpoint, tokenizer: sft-examples.tokenizer, heldout: tokens.heldout, items: items}
    sharding: {mode: whole}
    resources: {gpus: 1, memory_bytes: 32_000_000_000, time_seconds: 14_400}
  export:
    entry: tokenmill.training.checkpointing.pretrained.run_export
    inputs: {checkpoint: merge.checkpoint, tokenizer: sft-examples.tokenizer}
    config:
      context_len: 131_072
      model_changes: {rope_scaling: yarn, rope_factor: 2.0, rope_max_turns: 32,
                      rope_original_seq_len: "${jobs.long64k.config.seq_len}"}
    sharding: {mode: whole}
    resources: {memory_bytes: 16_000_000_000}

benchmarks:  # docs/reference/evaluation.md
  suite: ""  # none
  models:
    apo: {checkpoint: apo.checkpoint, tokenizer: sft-examples.tokenizer}
    merged: {checkpoint: merge.checkpoint, tokenizer: sft-examples.tokenizer}
  resources: ${jobs.evaluate.resources}

options:
  - suite
  - report-to
  - name: laptop
    help: Run every job on a CPU, with a tiny model and sample data.
    set:
      inputs.documents: sample://sources
      inputs.tokenizer: []
      inputs.reasoning: sample://chat
      inputs.conversations: sample://chat
      inputs.preferences: sample://preferences
      jobs.tokens.config.heldout_share: 0.01
      jobs.stage1.config+:
        model: {vocab_size: 400, hidden_size: 48, num_layers: 4, num_heads: 4, num_kv_heads: 2, head_dim: 12,
                intermediate_size: 128, no_rope_layers: [3]}
        seq_len: 64
        shuffle_len: 256
        batch_size: 6
        microbatch_size: 6
        parallel: {tp: 1, sequence_parallel: false}
        schedule: {peak_learning_rate: 5e-3, warmup_steps: 10, decay_steps: 30, decay_end_step: 161}
        num_steps: 100
      jobs.stage2.config.num_steps: 130
      jobs.stage3.config.num_steps: 160
      jobs.long32k.config+:
        seq_len: 128
        batch_size: 2
        parallel: {tp: 1, cp: 1, sequence_parallel: false}
        schedule: {peak_learning_rate: 5e-4, warmup_steps: 2}
        num_steps: 10
      jobs.long64k.config+: {seq_len: 256, batch_size: 1, num_steps: 10}
      jobs.stage1.config.mixture: {tokens/prose: 0.7, tokens/json: 0.3}
      jobs.stage2.config.mixture: {tokens/prose: 0.5, tokens/json: 0.4, tokens/maths: 0.1}
      jobs.stage3.config.mixture: &last {tokens/prose: 0.3, tokens/json: 0.5, tokens/maths: 0.2}
      jobs.long32k.config.mixture: *last
      jobs.long64k.config.mixture: *last
      jobs.mid-examples.config+: {max_tokens: 128, heldout_share: 0.05}
      jobs.mid.config+: {batch_sequences: 3, packing_parts: 1, last_batch_multiple: 1, learning_rate: 2e-3}
      jobs.sft-examples.config+: {chat_template: chatml, loss_on: assistant, source_weights: [1], max_tokens: 256,
                                  heldout_share: 0.05}
      jobs.sft.config+: {batch_sequences: 2, packing_parts: 1, last_batch_multiple: 1, learning_rate: 2e-3}
      jobs.pairs.config+: {source_weights: [0.5], max_tokens: 128, max_prompt_tokens: 64, heldout_share: 0.05}
      jobs.apo.config+: {batch_size: 2, last_batch_multiple: 1, num_epochs: 3, learning_rate: 1e-5,
                         keep_checkpoints_every_steps: 15}
      jobs.export.config.context_len: 512
      jobs.stage1.resources: {tasks: 1}
      jobs.stage2.resources: {tasks: 1}
      jobs.stage3.resources: {tasks: 1}
      jobs.long32k.resources: {tasks: 1}
      jobs.long64k.resources: {tasks: 1}
      jobs.mid-examples.resources: {tasks: 1}
      jobs.mid.resources: {tasks: 1}
      jobs.sft-examples.resources: {tasks: 1}
      jobs.sft.resources: {tasks: 1}
      jobs.reference.resources: {tasks: 1}
      jobs.apo.resources: {tasks: 1}
      jobs.merge.resources: {tasks: 1}
      jobs.export.resources: {tasks: 1}
      jobs.evaluate-base.resources: {tasks: 1}
      jobs.evaluate.resources: {tasks: 1}
