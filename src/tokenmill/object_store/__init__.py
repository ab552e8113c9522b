"""Files in S3-compatible object stores: every request is counted, and retried until a deadline.

    storage ──> S3Store ──> Client ──> s3fs's client ──> the server
                s3.py       client.py
                S3Reader, S3Writer
                files.py

A response can be lost after the server has executed the request, so a retry may be refused because of its
own first try. Every writer therefore stores a nonce in the object's metadata, and reads it back after a lost
response.

>>> bucket_and_key("s3://bucket/run/job.yaml")
('bucket', 'run/job.yaml')
"""

from tokenmill.object_store.names import FileInfo, Upload, bucket_and_key

__all__ = ["FileInfo", "Upload", "bucket_and_key"]
