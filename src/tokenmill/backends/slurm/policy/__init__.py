"""The limits of a user on a cluster, and the rules that keep jobs and controllers within them."""

__all__: list[str] = []
