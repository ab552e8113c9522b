"""Size all jobs of a recipe from its section ``budget``, which gives a time and the hardware.

budget: {hours: 4, gpus: 8} ──┐
files of the documents ─text──┴─split──▶ seconds and tokens of every stage ──section──▶ values of the jobs

config    the options of the section
text      estimates the tokens and the CPU time of the documents, and chooses a share of them
split     divides the time among the stages; a pure function
section   fills in the values that the recipe's jobs do not set
"""
