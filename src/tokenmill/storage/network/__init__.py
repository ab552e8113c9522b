"""Low-level HTTP: ``transport`` sends requests, over the connections of urllib3 in ``pools``.

``proxies`` finds the proxy to use.
"""
