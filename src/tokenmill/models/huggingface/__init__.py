"""Import and export of Hugging Face model folders.

convert ─┬─ config.json   families, family_table (family, family_*), family_options, layer_sizes, variants
└─ weights       tensor_names, weight_files, quantise, dequantise
"""

__all__: list[str] = []
