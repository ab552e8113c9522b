// llama.cpp's side of context.py: PROGRAM MODEL THREADS CACHE_DTYPE FLASH_ATTENTION DEPTH COUNT
// It prints the wall and CPU seconds of each of COUNT tokens on a line, and then the last logits.
//
// llama-bench would prefill for minutes with each setting. Here a callback ends each pass of the prefill at its
// first operation, so that DEPTH cells of the cache are in use and still hold zeros.
#include <chrono>
#include <cstdio>
#include <ctime>
#include <string>
#include <vector>

#include "llama.h"

static bool is_skipping = true;

int main(int, char **arguments) {
  const int depth = std::stoi(arguments[5]);
  const int count = std::stoi(arguments[6]);
  ggml_backend_load_all();
  llama_backend_init();
  llama_model_params loading = llama_model_default_params();
  loading.n_gpu_layers = 0;
  llama_model *model = llama_model_load_from_file(arguments[1], loading);
  if (!model) return 1;

  llama_context_params options = llama_context_default_params();
  options.n_ctx = options.n_batch = depth + count;
  options.n_threads = options.n_threads_batch = std::stoi(arguments[2]);
  options.type_k = options.type_v = std::string(arguments[3]) == "float32" ? GGML_TYPE_F32 : GGML_TYPE_BF16;
  options.flash_attn_type =
      std::string(arguments[4]) == "on" ? LLAMA_FLASH_ATTN_TYPE_ENABLED : LLAMA_FLASH_ATTN_TYPE_DISABLED;
  options.cb_eval = [](ggml_tensor *, bool is_asking, void *) { return is_asking && is_skipping; };
  llama_context *context = llama_init_from_model(model, options);
  std::vector<llama_token> prompt(depth);
  if (!context || (depth && llama_decode(context, llama_batch_get_one(prompt.data(), depth)))) return 1;

  is_skipping = false;
  for (llama_token token = 100; token < 100 + count; token++) {
    const auto wall = std::chrono::steady_clock::now();
    const auto cpu = std::clock();
    if (llama_decode(context, llama_batch_get_one(&token, 1))) return 1;
    llama_synchronize(context);
    const std::chrono::duration<double> passed = std::chrono::steady_clock::now() - wall;
    std::printf("%g %g\n", passed.count(), double(std::clock() - cpu) / CLOCKS_PER_SEC);
  }
  const float *logits = llama_get_logits_ith(context, -1);
  for (int id = 0; id < llama_vocab_n_tokens(llama_model_get_vocab(model)); id++) std::printf("%g ", logits[id]);
}
