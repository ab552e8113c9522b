"""The OpenAI API without its HTTP layer: request parsing and response formatting.

The server (``tokenmill.serving``) and the jobs that process batch files both use this package.

    JSON ──▶ reading ──▶ bodies ──▶ prompts ──▶ completions ──▶ a Batcher ──▶ completions ──▶ JSON

    grammars            structured outputs
    grammar_trial       tests in a subprocess whether a grammar is safe to compile
    grammar_worker      the program of that subprocess
    replies             tool calls and reasoning in chat replies
    scores              computes and formats log-probabilities
    responses           translates the Responses API to the chat API
    response_tools      translates the tools of the Responses API to functions
    sampling_defaults   reads a model's ``generation_config.json``
"""
