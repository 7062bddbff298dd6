"""Opens a console page in Chromium, clicks its canvas COLUMN columns from the right, and prints the page's text.

Usage: click.py URL COLUMN
"""
import json
import os
import re
import subprocess
import sys
import tempfile
import urllib.request

import websocket
from waiting import wait_until

CLICK = """(async () => {
  const page = () => document.body.innerText, began = Date.now();
  const until = async (is) => { while (!is() && Date.now() - began < 20000) await new Promise((on) => setTimeout(on, 50)); };
  await until(() => document.querySelector("canvas"));
  const canvas = document.querySelector("canvas"), { right, top, width } = canvas.getBoundingClientRect();
  canvas.dispatchEvent(new MouseEvent("click", { clientX: right - (%s + 0.5) * width / 30, clientY: top + 5 }));
  await until(() => page().includes("Slowest requests of"));
  return page();
})()"""


def evaluate(port, url, expression):
    """Evaluates a JavaScript expression in the page. Returns None if the page has not loaded yet."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/json") as pages:
        page = next((page for page in json.load(pages) if page["url"].startswith(url.partition("#")[0])), None)
    if page is None:
        return None
    socket = websocket.create_connection(page["webSocketDebuggerUrl"], timeout=30)
    params = {"expression": expression, "awaitPromise": True, "returnByValue": True}
    socket.send(json.dumps({"id": 1, "method": "Runtime.evaluate", "params": params}))
    return json.loads(socket.recv()).get("result", {}).get("result", {}).get("value")


def main():
    url, column = sys.argv[1:]
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        root = ["--no-sandbox"] if os.geteuid() == 0 else []
        quiet = ["--headless=new", "--disable-gpu", "--remote-debugging-port=0", "--remote-allow-origins=*"]
        words = ["chromium", *quiet, *root, f"--user-data-dir={profile}", url]
        browser = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        try:
            port = next(found[1] for line in browser.stderr if (found := re.search(r"ws://127.0.0.1:(\d+)/", line)))
            # Retry: an early evaluation may run in the initial blank page, which is then replaced.
            text = wait_until("the page has loaded", lambda: evaluate(port, url, CLICK % int(column)))
            print(text)
        finally:
            browser.kill()
            browser.wait()


main()
