"""HTTP requests to servers on loopback."""

import json
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from interop.harness import HANG_SECONDS, Failure

WITHOUT_PROXY = build_opener(ProxyHandler({}))


def fetch(url: str, body: object = None, method: str | None = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = Request(url, data, {"Content-Type": "application/json"}, method=method)
    try:
        with WITHOUT_PROXY.open(request, timeout=HANG_SECONDS) as response:
            return str(response.read().decode())
    except HTTPError as error:
        raise Failure(f"{url}: {error.code} {error.read().decode():.500}") from None


def fetch_json(url: str, body: object = None, method: str | None = None) -> Any:
    return json.loads(fetch(url, body, method))
