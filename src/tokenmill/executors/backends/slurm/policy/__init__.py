"""What a cluster's policy allows a user, and how jobs and controllers stay within it."""

__all__: list[str] = []
