"""Files in S3-compatible stores and on web servers: requests are counted, and retried until a deadline.

    storage ──> S3Store: s3.py, files.py ──> Client: client.py ──> s3fs's client ──> the server
           └──> WebStore: web.py, HubStore: hub.py ──> WebClient: web_client.py ──> network/ ──> the server

``ranges`` makes a seekable file of any of them, and ``versions`` notices one that has changed. ``repeats``
makes many small ranged GETs on S3 cheap. ``retries`` has the pauses between tries, for all of tokenmill.
``local`` has the same atomic writes for a file system. ``git_lfs`` recognizes the pointers of Git LFS.
``hub_download`` fetches the ``model_files`` of a model into ``hub_cache``.
``temporary`` has local folders whose removal is retried.

A response can be lost after the server has executed the request, so a retry may be refused because of its
own first try. Every writer therefore stores a nonce in the object's metadata, and reads it back after a lost
response.

>>> bucket_and_key("s3://bucket/run/job.yaml")
('bucket', 'run/job.yaml')
"""

from tokenmill.object_store.names import FileInfo, Upload, bucket_and_key

__all__ = ["FileInfo", "Upload", "bucket_and_key"]
