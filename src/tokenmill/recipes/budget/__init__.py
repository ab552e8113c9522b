"""The section ``budget`` of a recipe: time and hardware in, the sizes of all jobs out.

    budget: {hours: 4, gpus: 8} ──┐
    files of the documents ─text──┴─split──▶ seconds and tokens of every stage ──section──▶ values of the jobs

config    the section
text      tokens and CPU time that files give and take, and the choice of a share of them
split     the time of each stage; a pure function
section   fills in what the recipe's jobs leave open
"""

__all__: list[str] = []
