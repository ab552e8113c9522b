"""Import and export of Hugging Face model folders.

``convert`` is the entry point. The modules ``families``, ``family*``, ``layer_sizes`` and ``variants``
translate ``config.json``. The modules ``tensor_names``, ``weight_files``, ``quantise`` and ``dequantise``
handle the weights. ``mtp_layouts`` names the blocks for multi-token prediction, and ``carried_export``
returns them and the encoders to an export.
"""
