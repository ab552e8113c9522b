"""OpenAI's API without HTTP: the server and batch files read requests and write responses here.

    JSON ──▶ reading ──▶ bodies ──▶ prompts ──▶ completions ──▶ a Batcher ──▶ completions ──▶ JSON

``grammars`` constrains outputs, after ``grammar_trial``; ``replies`` handles tool calls and reasoning;
``scores`` computes and formats log-probabilities; ``responses`` translates the Responses API;
``sampling_defaults`` reads a model's ``generation_config.json``.
"""

__all__: list[str] = []
