"""Import and export of Hugging Face model folders.

convert ─┬─ config.json   families, family_table, family_options, variants
└─ weights       tensor_names, weight_files, quantise, dequantise
"""
