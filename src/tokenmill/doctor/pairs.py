"""Choose the pairs of ranks whose links the doctor measures.

The pairs come from the first rounds of a round-robin tournament. Every rank meets several partners, so a slow
rank stands out from the ranks that were only paired with it.
"""

from collections.abc import Sequence

_MAX_ROUNDS = 3


def ranks_by_node(nodes: Sequence[str]) -> list[tuple[int, ...]]:
    """Group the ranks by node, given the node name of each rank."""
    ranks: dict[str, list[int]] = {}
    for rank, node in enumerate(nodes):
        ranks.setdefault(node, []).append(rank)
    return [tuple(node_ranks) for node_ranks in ranks.values()]


def _partners(members: Sequence[int], member: int) -> list[int | None]:
    """Return the partners of ``member`` in the first rounds of a round-robin tournament.

    A round in which the member has no partner gives None.

    >>> [_partners([4, 5, 6, 7], member) for member in (4, 5, 6, 7)]
    [[7, 6, 5], [6, 7, 4], [5, 4, 7], [4, 5, 6]]
    """
    seats: list[int | None] = list(members)
    if len(members) % 2:  # an odd number of members gets an empty seat
        seats.append(None)
    seat = members.index(member)
    last_seat = len(seats) - 1
    num_rounds = min(_MAX_ROUNDS, len(seats) - 1)
    partners = []
    for round_index in range(num_rounds):
        # The circle method: the last seat meets seat `round_index`, and the others are mirrored around it.
        if seat == last_seat:
            partner_seat = round_index
        elif seat == round_index:
            partner_seat = last_seat
        else:
            partner_seat = (2 * round_index - seat) % last_seat
        partners.append(seats[partner_seat])
    return partners + [None] * (_MAX_ROUNDS - len(partners))


def node_partners(nodes: Sequence[str], rank: int) -> list[int | None]:
    """Return the rank's partner on its own node in each round, or None where it has none."""
    return _partners(next(ranks for ranks in ranks_by_node(nodes) if rank in ranks), rank)


def network_partners(nodes: Sequence[str], rank: int) -> list[int | None]:
    """Return the rank's partner on another node in each round, or None where it has none.

    Partners have the same local rank, so that all network ports of a node are busy at once.
    """
    groups = ranks_by_node(nodes)
    local_rank = next(ranks.index(rank) for ranks in groups if rank in ranks)
    return _partners([ranks[local_rank] for ranks in groups if local_rank < len(ranks)], rank)
