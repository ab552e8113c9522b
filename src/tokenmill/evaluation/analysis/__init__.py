"""Analysis of evaluations.

from details   pairs, tables, voting, then ratings
from results   compare, signal, leaderboard, publish
others         history imports results of other harnesses; weights compares formats of one model,
               and mixtures the data mixtures of a swarm, for which right_answers encodes benchmarks
"""

__all__: list[str] = []
