"""HTTP for all of tokenmill: ``transport`` opens connections, through the environment's ``proxies``."""

__all__: list[str] = []
