"""Import and export of GGUF, the format of llama.cpp.

file (parser) ─▶ config, table (architectures, tensor names) ─▶ reader; writer is the way back
"""

__all__: list[str] = []
