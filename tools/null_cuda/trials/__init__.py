"""The parts of tools.faults.kernels, which judges the first-step check on the stand-in's computing mode.

catalogue  every kernel, and the jobs that launch it
injection  makes a kernel's outputs wrong after its launch
traces     runs Triton's interpreter several times faster, with the same results
jobs       pretraining, SFT and serving on tiny models, and what they report
judge      the trials and their rows
"""
