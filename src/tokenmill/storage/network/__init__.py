"""HTTP for tokenmill: ``transport`` opens connections, through the environment's ``proxies``.

``data.trained.index_client`` is an exception: its login, certificates and proxy are those of pip and uv.
"""

__all__: list[str] = []
