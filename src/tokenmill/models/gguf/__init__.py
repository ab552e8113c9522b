"""Import and export of GGUF, the model format of llama.cpp.

``file`` parses a file. ``config`` and ``table`` map its architecture, metadata and tensor names to
tokenmill's. ``reader`` imports a model with their help, and ``writer`` exports one.
"""
