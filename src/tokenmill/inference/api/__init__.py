"""OpenAI's API without HTTP: the server and batch files read requests and write responses here.

    JSON ──▶ reading ──▶ bodies ──▶ prompts ──▶ completions ──▶ a Batcher ──▶ completions ──▶ JSON

``grammars`` constrains outputs, after ``grammar_trial``; ``replies`` handles tool calls and reasoning;
``scores`` computes and formats log-probabilities.
"""

__all__: list[str] = []
