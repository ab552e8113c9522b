"""Inference on several tensor parallel ranks, driven from one process.

``model_ranks`` is the entry point: the calling process becomes rank 0, and starts the other ranks with
``rank_processes``. ``lockstep`` then repeats rank 0's batcher calls on all of them.
"""
