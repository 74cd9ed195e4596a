"""The page shows a cluster and its failures in Chromium, and users' bytes stay text.

Needs Chromium, which runs headless, and its chromedriver. `--screenshot docs/src/console.png` renews the
manual's picture.
"""

import argparse
import base64
import json
import time
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote

from interop.api.curl import Curl
from interop.harness import Context, expect, expect_same, wait_until
from interop.millrace import Millrace
from interop.monitoring.browser import Browser
from interop.monitoring.load import commit_offset, start_nodes, writing

STREAMS = ("orders", "payments", "shipments")
MARKUP = (
    "<script>window.injected = true</script>",
    '"><img src=x onerror="window.injected = true">',
    "</td></table><svg onload=alert(1)>&lt;",
)
# Names are limited to A-Za-z0-9._/-.
ODD_NAMES = ("__proto__", "../../status", "//example.invalid/x", "W" * 200)
WIDTH, HEIGHT = 1280, 860


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--screenshot", type=Path, help="page: save a PNG after a minute of load")


def check(context: Context) -> str:
    cluster, browser = start_nodes(context, 3), Browser(context)
    browser.resize(WIDTH, HEIGHT)
    url = f"http://{cluster.http[2]}/"
    for stream in STREAMS:
        cluster.cli("stream", "create", stream)
    with writing(cluster, *STREAMS, pause=0.002 if context.options.screenshot else 0.02):
        cluster.cli("cursor", "create", "orders", "search-index")
        commit_offset(cluster, "billing", "payments", 0)
        browser.open(url)
        check_healthy(browser)
        if context.options.screenshot:
            save_screenshot(browser, cluster, context.options.screenshot)
    check_data(browser, Curl(list(cluster.api.values())))
    check_hostile_data(browser, cluster)
    # A read may time out on a busy host.
    errors = [error for error in browser.errors() if "status of 503" not in error]
    expect_same("errors in the console", errors, [])
    loaded = browser.evaluate("return performance.getEntriesByType('resource').map((entry) => entry.name)")
    expect(all(name.startswith(url) for name in loaded), f"outside resources: {loaded}")
    check_hostile_link(browser, url)
    check_failures(browser, cluster)
    check_policy(browser, context)
    return f"{len(MARKUP)} injections and {len(ODD_NAMES)} odd names stay text; 5 states shown"


def check_healthy(browser: Browser) -> None:
    browser.wait_for("#summary", "can lose any one node")
    browser.wait_for("#verdict", "Healthy")
    expect_same("nodes", browser.texts("#nodes td:first-child"), ["n1", "n2", "n3"])
    for role in ("leader", "sequencer", "proxy 0", "resolver 0", "log server"):
        browser.wait_for("#nodes .tag", role)
    browser.wait_for("#recoveries td", "start")
    browser.wait_for("#latency-now", "p99")
    wait_until("throughput", lambda: browser.texts("#throughput-now b")[0] != "0")
    expect(browser.texts("#throughput .curve") and browser.texts("#latency .curve"), "a plot is empty")
    browser.wait_for("#consumers tr", "search-index cursor on orders")
    browser.wait_for("#consumers tr", "billingKafka group")
    browser.wait_for("#streams a", "shipments")
    click_stream(browser, "shipments")
    browser.wait_for("#records td", '"quantity"')


def check_data(browser: Browser, curl: Curl) -> None:
    """From a table's rows to one commit, to its other stream, and through that stream."""
    curl.call("create-stream", {"name": "seats", "is_table": True})
    curl.call("create-stream", {"name": "bookings"})
    versions = []
    for seat in range(10, 35):
        write = {"table": "seats", "key": f"{seat}A", "value": MARKUP[seat % 3]}
        request = {"writes": [write], "appends": [{"stream": "bookings", "value": f"booked {seat}A"}]}
        versions.append(curl.call("transact", {"request_id": str(seat), **request})["version"])

    def conflict() -> bool:
        read = curl.call("read", {"reads": [{"table": "seats", "key": "34A"}]})
        ranges = read["results"][0]["ranges"]
        curl.call("transact", {"writes": [write]})
        curl.call("commit", {"read_version": read["version"], "ranges": ranges, "writes": [write]})
        return browser.texts("#throughput-now .warning") != ["0"]

    wait_until("conflicts", conflict)

    def expect_first_column(values: Iterable[object]) -> None:
        texts = list(map(str, values))
        wait_until(f"the column {texts}", lambda: browser.texts("#records td:first-child") == texts)
        expect_no_injection(browser)

    click_stream(browser, "seats")
    expect_first_column(f"{seat}A" for seat in range(10, 30))
    click(browser, "#links", "Next")
    expect_first_column(f"{seat}A" for seat in range(30, 35))
    seek(browser, "key", "33")
    expect_first_column(["33A", "34A"])
    click(browser, "#records", versions[23])
    expect_first_column(["seats", "bookings", "__api/outcomes"])
    click(browser, "#records", "bookings")
    expect_first_column([23, 24])
    click(browser, "#links", "Older")
    expect_first_column(range(3, 23))
    committed = browser.texts("#records td:nth-child(2)")[9]
    for by, target, first in (("offset", "7", 7), ("version", versions[9], 9), ("time_ms", committed, 12)):
        seek(browser, by, target)
        expect_first_column(range(first, 25))


def check_hostile_data(browser: Browser, cluster: Millrace) -> None:
    records: list[object] = [{"key": text, "value": text, "headers": [[text, text]]} for text in MARKUP]
    records.append({"value_base64": base64.b64encode(b"\x00\xff\x1b[2J" + "\u202e".encode()).decode()})
    records.append({"value": "W" * 500_000})
    for name in ODD_NAMES:
        cluster.cli("stream", "create", name)
        cluster.cli("cursor", "create", name, name)
        cluster.cli("append", name, "--from-json", stdin="\n".join(map(json.dumps, records)))
    for text in MARKUP:
        commit_offset(cluster, text, "orders", 0)
    for text in MARKUP:
        browser.wait_for("#consumers td", text)
    for name in ODD_NAMES:
        browser.wait_for("#streams a", name)
        click_stream(browser, name)
        browser.wait_for("#records td", MARKUP[0])
        values = ["W" * 512 + "…", r"\x00\xff\x1b[2J\xe2\x80\xae", *reversed(MARKUP)]
        expect_same("values", browser.texts("#records td:nth-child(5)"), values)
        expect_same("keys", browser.texts("#records td:nth-child(4)")[2:], reversed(MARKUP))
        browser.wait_for("#records td", f"{MARKUP[1]}={MARKUP[1]}")
    expect_no_injection(browser)
    for width in (420, WIDTH):
        browser.resize(width, HEIGHT)
        overflow = browser.evaluate("return document.documentElement.scrollWidth - innerWidth")
        expect(overflow <= 0, f"the page is {overflow} px too wide at {width} px")
    browser.type("#prefix", "pay")
    wait_until("the filter", lambda: browser.texts("#streams a") == ["payments"])


def check_hostile_link(browser: Browser, url: str) -> None:
    browser.open(f"{url}#stream={quote(MARKUP[0])}")
    browser.wait_for("#records", f'There is no stream "{MARKUP[0]}"')
    expect_no_injection(browser)
    # Even a mistake in the page's own script could not create markup.
    attempt = "try { document.body.innerHTML = '<b>'; } catch (error) { return error.name; }"
    expect(browser.evaluate(attempt) == "TypeError", "the content security policy allows innerHTML")


def check_failures(browser: Browser, cluster: Millrace) -> None:
    cluster.kill(3)
    browser.wait_for("#verdict", "Degraded")
    browser.wait_for("#problems li", "millrace node remove 3")
    browser.wait_for("#nodes tr", "n3downabsent")
    cluster.kill(1)
    browser.wait_for("#verdict", "Unavailable")
    cluster.kill(2)
    browser.wait_for("#verdict", "No response")


def check_policy(browser: Browser, context: Context) -> None:
    """A principal without `monitor` gets no verdict, but its own streams."""
    policy = context.directory / "policy.toml"
    policy.write_text('[principals.anonymous]\nadmin = ["orders"]\n')
    node = start_nodes(context, 1, ("--policy", policy))
    node.cli("stream", "create", "orders")
    node.cli("append", "orders", "hello")
    browser.open(f"http://{node.http[1]}/#stream=orders")
    browser.wait_for("#verdict", "Health hidden")
    browser.wait_for("#records td", "hello")


def click_stream(browser: Browser, name: str) -> None:
    click(browser, "#streams", name)
    browser.wait_for("#stream", name)


def click(browser: Browser, section: str, text: str) -> None:
    browser.wait_for(f"{section} a", text)
    # In one script, because a refresh may replace the link.
    links = f"[...document.querySelectorAll('{section} a')]"
    browser.evaluate(f"{links}.find((link) => link.textContent === arguments[0]).click()", text)


def seek(browser: Browser, by: str, target: str) -> None:
    fields = "const [by, to] = document.forms.seek"
    browser.evaluate(f"{fields}; by.value = arguments[0]; to.value = ''", by)
    browser.type("#seek-to", f"{target}\n")


def expect_no_injection(browser: Browser) -> None:
    expect(not browser.texts("main script, main img, main svg:not(.plot)"), "data became markup")
    expect(not browser.evaluate("return window.injected"), "data ran as a script")


def save_screenshot(browser: Browser, cluster: Millrace, file: Path) -> None:
    cluster.kill(3)
    browser.wait_for("#nodes .tag", "absent")
    cluster.restart(3)
    wait_until("the return", lambda: browser.texts("#verdict") == ["Healthy"])
    time.sleep(40)
    browser.evaluate("scrollTo(0, 0)")
    file.write_bytes(browser.screenshot())
