# Sizes of the small models of tools.compare.any_model: a size -> the keys of configs that get it.
sizes:
  64: [hidden_size, d_model, n_embd, emb_dim, embed_dim, embedding_size, word_embed_proj_dim, lru_width, attention_hidden_size,
       embedding_dim, input_embedding_size, output_embedding_size, out_hidden_size, mamba_d_ssm]
  96: [intermediate_size, ffn_dim, decoder_ffn_dim, encoder_ffn_dim, n_inner, d_inner, dff, dim_ff, ffn_hidden_size,
       intermediate_size_mlp, dense_intermediate_size, mlp_dim, feed_forward_size]
  32: [moe_intermediate_size, shared_expert_intermediate_size, shared_intermediate_size, expert_ffn_hidden_size,
       moe_shared_expert_intermediate_size, q_lora_rank, kv_lora_rank]
  16: [head_dim, d_head, dim_head, kv_channels, v_head_dim, index_head_dim, index_n_heads, linear_key_head_dim, linear_value_head_dim,
       mamba_d_state, state_size, mamba_chunk_size, chunk_size, hidden_size_per_layer_input, global_head_dim,
       linear_head_dim, swa_head_dim, swa_v_head_dim]
  8: [sliding_window, window_size, attention_window_size, attention_chunk_size, index_topk, qk_nope_head_dim,
      qk_rope_head_dim, rotary_dim, num_experts, num_local_experts, n_routed_experts, moe_num_experts, laurel_rank]
  4: [num_hidden_layers, n_layer, n_layers, num_layers, decoder_layers, encoder_layers, num_attention_heads, n_head,
      n_heads, num_heads, decoder_attention_heads, encoder_attention_heads, attention_heads, linear_num_value_heads,
      linear_num_heads, swa_num_attention_heads]
  2: [num_key_value_heads, num_experts_per_tok, moe_k, moe_topk, moe_top_k, linear_num_key_heads, depth,
      num_global_key_value_heads, swa_num_key_value_heads]
  1: [n_group, topk_group, first_k_dense_replace, mamba_n_groups]
# What a type needs beside that. `needs` is given to its constructor even at full size.
changes:
  bamba: {attn_layer_indices: [2]}
  blt:
    encoder_hash_byte_group_vocab: 128
    encoder_config: {hidden_size_global: 64}
    decoder_config: {hidden_size_global: 64}
  cohere_compass_text: {rope_parameters: {full_attention: {rope_type: default, rope_theta: 10000, mrope_section: [2, 3, 3]}}}
  dbrx: {attn_config: {rope_theta: 10000.0, clip_qkv: 8.0, kv_n_heads: 2}}
  deepseek_v2: {num_experts_per_tok: 2}
  dots1: {n_shared_experts: 1, n_routed_experts: 8, num_experts_per_tok: 2}
  dots3_note: {audio_config: {adapter_input_size: 64, adapter_output_size: 64}, vision_config: {adapter_in_dim: 64, adapter_out_dim: 64}, text_config: &dots {head_dim: 16, per_layer_config: {}, shared_experts_intermediate_size: 32}}
  dots3_note_text: *dots
  emu3:
    vocabulary_map: {<image>: 300, <|extra_200|>: 301}
    vq_config: {codebook_size: 16, base_channels: 32, channel_multiplier: [1, 2], attn_resolutions: []}
  falcon_h1: {mamba_n_heads: 8}
  gemma3n: {text_config: &gemma3n {num_kv_shared_layers: 2, layer_types: [sliding_attention, full_attention, sliding_attention, full_attention]}}
  gemma3n_text: *gemma3n
  gpt_neo: {attention_types: [[[global, local], 2]]}
  hunyuan_v1_dense: {head_dim: 16}
  hunyuan_v1_moe: {head_dim: 16}
  jamba: {attn_layer_period: 2, attn_layer_offset: 1}
  lfm2_moe: {layer_types: [conv, full_attention, conv, conv]}
  ministral: {head_dim: 16}
  nemotron: {num_key_value_heads: 2, head_dim: 16}
  qwen4_exp: {text_config: &qwen4 {indexer_n_heads: 2, indexer_kv_heads: 1, indexer_head_dim: 16, indexer_budget: 8, indexer_compress_ratio: 2, hc_lowrank: 8}}
  qwen4_exp_text: *qwen4
  reformer: {axial_pos_embds_dim: [16, 48], attn_layers: [local, local], attention_head_size: 16}
  xlm: {causal: true}
  xmod: {default_language: en_XX}
  zamba: {attention_hidden_size: 128, attention_head_dim: 32, mamba_dt_rank: 4, layers_block_type: [linear_attention, hybrid, linear_attention, hybrid]}
  zaya: {num_experts_per_tok: 1}
