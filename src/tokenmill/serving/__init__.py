"""HTTP server for a model: the OpenAI API, the Text Generation Inference (TGI) API, and a chat page.

A request passes through these modules::

    app ──▶ guard ──▶ openai_api, text_generation, tokenization ──▶ service: one thread batches all requests

The supporting modules are::

    protocol        JSON bodies and errors
    inference.api   reads the requests of the OpenAI API and writes their responses
    masks           supervises the grammars of structured outputs
    peers           finds the account behind a local connection
    page            the chat page
    job             runs the server on a cluster
    tgi_chat        adapts chat completions to TGI's own client
"""
