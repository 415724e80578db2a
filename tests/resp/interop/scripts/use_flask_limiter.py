"""Runs two Flask-Limiter applications, one per node: use_flask_limiter.py PORT PORT."""

import sys
from concurrent.futures import ThreadPoolExecutor

from flask import Flask, request
from flask_limiter import Limiter


def application(port):
    app = Flask(__name__)
    limiter = Limiter(
        lambda: request.args["user"],
        app=app,
        storage_uri=f"redis://127.0.0.1:{port}/6",
        strategy="fixed-window",
        headers_enabled=True,
    )

    @app.get("/")
    @limiter.limit("25 per hour")
    def index():
        return "hello"

    # The application holds only a weak reference to the limiter.
    return app, limiter


(first, limiter), (second, _second_limiter) = (application(port) for port in sys.argv[1:3])


def get(app, user):
    return app.test_client().get("/", query_string={"user": user})


with ThreadPoolExecutor(8) as pool:
    statuses = list(pool.map(lambda app: get(app, "ada").status_code, [first, second] * 20))
assert sorted(statuses) == [200] * 25 + [429] * 15, statuses
assert 3000 < int(get(second, "ada").headers["Retry-After"]) <= 3601

assert get(first, "bob").headers["X-RateLimit-Remaining"] == "24"
assert get(second, "bob").headers["X-RateLimit-Remaining"] == "23"
limiter.reset()
assert get(second, "ada").status_code == 200
print("ok")
