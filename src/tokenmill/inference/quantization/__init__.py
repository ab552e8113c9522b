"""Weight quantization, either while a model loads (``quantised``) or by the GPTQ job (``gptq``)."""
