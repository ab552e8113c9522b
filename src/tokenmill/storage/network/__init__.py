"""Low-level HTTP: ``transport`` opens connections, and ``proxies`` finds the proxy to use.

``data.classifiers.index_client`` does not use this package. It takes its login, certificates and proxy from
the settings of pip and uv.
"""
