"""A webhook that appends every message to a file: ``webhook.py PORT FILE``, on a host of the cluster."""

import json
import sys
import time
from http.server import BaseHTTPRequestHandler, HTTPServer


class Handler(BaseHTTPRequestHandler):
    """Accepts any JSON."""

    def do_POST(self) -> None:
        """Store a message with the time of its arrival."""
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with open(sys.argv[2], "a") as file:
            file.write(json.dumps({"received": time.time(), "message": message}) + "\n")
        self.send_response(204)
        self.end_headers()


if __name__ == "__main__":
    HTTPServer(("", int(sys.argv[1])), Handler).serve_forever()
