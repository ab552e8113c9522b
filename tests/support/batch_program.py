"""A server as a job starts it: ``PORT`` or ``PORT MODE``; it says nothing, or dies after three answers."""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


class Handler(BaseHTTPRequestHandler):
    num_answers = 0

    def parse_request(self) -> bool:
        """In the mode ``keyed FILE``, demand the key, which is in that private file and in a variable."""
        is_valid = super().parse_request()
        if sys.argv[2:3] != ["keyed"]:
            return is_valid
        key = os.environ["VLLM_API_KEY"]
        assert Path(sys.argv[3]).read_text() == key
        assert Path(sys.argv[3]).stat().st_mode & 0o777 == 0o600
        assert key not in Path(f"/proc/{os.getppid()}/cmdline").read_text()
        if self.headers["Authorization"] != f"Bearer {key}":
            self.send_error(401)
            return False
        return is_valid

    def do_GET(self) -> None:
        self.reply({"data": []})

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        Handler.num_answers += 1
        if sys.argv[2:] == ["dies"] and Handler.num_answers > 3:
            print("out of luck", flush=True)
            os._exit(3)
        reported = {"role": "assistant", "content": f"to {asked['messages'][-1]['content']}"}
        choice = {"message": reported, "finish_reason": "stop"}
        self.reply({"choices": [choice], "usage": {"completion_tokens": 2}})

    def reply(self, value: object) -> None:
        data = json.dumps(value).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    if sys.argv[2:] == ["fails"]:
        sys.exit(f"no GPU here, key {os.environ['VLLM_API_KEY']}")
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
