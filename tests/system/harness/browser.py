"""Drives headless Chromium through the DevTools protocol, over a pipe."""

import base64
import json
import os
import select
import subprocess
import tempfile

from system.harness.waiting import wait_until


class Browser:
    """One tab. `problems` collects script errors and violations of the content security policy."""

    def __enter__(self):
        self.profile = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        flags = [
            "--headless=new",
            "--disable-gpu",
            "--hide-scrollbars",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
        ]
        flags += [
            "--remote-debugging-pipe",
            f"--user-data-dir={self.profile.name}",
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        # Chromium reads commands from descriptor 3 and responds on descriptor 4.
        words = ["sh", "-c", 'exec chromium "$@" 3<&0 4>&1 >/dev/null', "sh", *flags, "about:blank"]
        self.process = subprocess.Popen(
            words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, bufsize=0
        )
        self.received, self.calls, self.session, self.problems = b"", 0, {}, []
        tab = self.call("Target.createTarget", url="about:blank")
        self.session = self.call("Target.attachToTarget", flatten=True, **tab)
        self.call("Runtime.enable")
        self.call("Log.enable")
        self.resize(1280, 800)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()
        self.profile.cleanup()

    def call(self, method, **params):
        self.calls += 1
        self.process.stdin.write(
            json.dumps({"id": self.calls, "method": method, "params": params, **self.session}).encode() + b"\0"
        )
        while True:
            while b"\0" not in self.received:
                assert select.select([self.process.stdout], [], [], 120)[0], f"Chromium did not respond to {method}"
                chunk = self.process.stdout.read(1 << 20)
                assert chunk, "Chromium has exited"
                self.received += chunk
            line, self.received = self.received.split(b"\0", 1)
            message = json.loads(line)
            if message.get("id") == self.calls:
                return message.get("result", {})
            if (
                message.get("method") == "Runtime.exceptionThrown"
                or message.get("params", {}).get("entry", {}).get("source") == "security"
            ):
                self.problems.append(message["params"])

    def evaluate(self, expression):
        """Returns the value of a JavaScript expression, or None if it fails or the page is being replaced.

        Waits for the result of a promise.
        """
        response = self.call("Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True)
        return None if "exceptionDetails" in response else response.get("result", {}).get("value")

    def resize(self, width, height):
        self.call("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)

    def text(self, selector="body"):
        return (
            self.evaluate(f"document.readyState == 'complete' && document.querySelector({selector!r}).innerText") or ""
        )

    def wait_for(self, text, selector="body"):
        try:
            wait_until(f"{selector} shows {text!r}", lambda: text in self.text(selector))
        except TimeoutError as error:
            raise AssertionError(f"{error}: {self.text()}") from None

    def open(self, url):
        self.call("Page.navigate", url=url)
        return wait_until(f"{url} has loaded", self.text)

    def click(self, selector):
        wait_until(
            f"{selector} can be clicked", lambda: self.evaluate(f"document.querySelector({selector!r}).click(), true")
        )

    def submit(self, selector, **values):
        """Fills in a form and presses its last button."""
        fill = f"for (const [name, value] of Object.entries({json.dumps(values)})) form.elements[name].value = value"
        script = f"{{ const form = document.querySelector({selector!r}); {fill}; [...form.querySelectorAll('button')].at(-1).click(); true }}"
        wait_until(f"{selector} can be submitted", lambda: self.evaluate(script))

    def screenshot(self, path):
        with open(path, "wb") as file:
            file.write(base64.b64decode(self.call("Page.captureScreenshot")["data"]))
