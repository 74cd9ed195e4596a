"""Headless Chromium, driven through the WebDriver protocol."""

import base64
import os
from typing import Any

from interop import install
from interop.harness import HOST, Context, Server, free_port, listens, wait_until
from interop.monitoring.web import fetch_json

ARGUMENTS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--disable-dev-shm-usage"),
    *("--hide-scrollbars", "--no-proxy-server", f"--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE {HOST}"),
)


class Browser:
    def __init__(self, context: Context) -> None:
        port, directory = free_port(), context.subdirectory("chromium")
        driver = Server(context, directory / "chromedriver.log", install.chromedriver(), f"--port={port}")
        driver.wait_until("listening", lambda: listens(port))
        arguments = [*ARGUMENTS, f"--user-data-dir={directory}/profile"]
        # Chromium does not start as root with its sandbox.
        if os.geteuid() == 0:
            arguments.append("--no-sandbox")
        wanted = {"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "SEVERE"}}
        self.url = f"http://{HOST}:{port}/session"
        self.url += "/" + self.call("", {"capabilities": {"alwaysMatch": wanted}})["sessionId"]
        context.callback(fetch_json, self.url, method="DELETE")

    def open(self, url: str) -> None:
        self.call("/url", {"url": url})

    def evaluate(self, script: str, *arguments: str) -> Any:
        return self.call("/execute/sync", {"script": script, "args": arguments})

    def texts(self, selector: str) -> list[str]:
        script = "return [...document.querySelectorAll(arguments[0])].map((found) => found.textContent)"
        return list(self.evaluate(script, selector))

    def wait_for(self, selector: str, text: str) -> None:
        """Waits until a selected element contains the text."""
        wait_until(f"{text!r} in {selector}", lambda: any(text in one for one in self.texts(selector)), 0.2)

    def type(self, selector: str, text: str) -> None:
        (element,) = self.call("/element", {"using": "css selector", "value": selector}).values()
        self.call(f"/element/{element}/value", {"text": text})

    def errors(self) -> list[str]:
        """The console's errors since the last call. Violations of the content security policy are there."""
        return [entry["message"] for entry in self.call("/se/log", {"type": "browser"})]

    def resize(self, width: int, height: int) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": size})

    def screenshot(self) -> bytes:
        return base64.b64decode(self.call("/screenshot"))

    def call(self, path: str, body: object = None) -> Any:
        return fetch_json(self.url + path, body)["value"]
