"""Checks the page in a `Browser` with axe-core in both themes, and checks that it fits on a phone."""

import contextlib
import functools
import json

from system.harness.tools import npm_package

# Only these rules depend on the theme.
COLOUR_RULES = ["color-contrast", "link-in-text-block"]
PHONE_WIDTH = 375

VIOLATIONS = """
axe.run(%s).then(({ violations }) => violations.map(
  ({ id, nodes }) => `${id} in ${nodes.length} elements, such as ${nodes[0].html}: ${nodes[0].failureSummary}`
))
"""
# The result of a query and the lineage graph can have any width, so they scroll sideways.
OFF_SCREEN = """
[...document.querySelectorAll('main :is(table:not(.rows) td, dd, pre, .record summary > *, button, .button, input, select)')]
  .filter(element => element.checkVisibility({ visibilityProperty: true }))
  .filter(element => element.getBoundingClientRect().right > %d || element.getBoundingClientRect().left < 0)
  .map(element => element.outerHTML)
"""


@functools.cache
def axe_source():
    return (npm_package("axe-core") / "axe.min.js").read_text()


def violations(browser, **options):
    """Returns a description of each of axe-core's rules that the page violates."""
    if not browser.evaluate("'axe' in window"):
        browser.evaluate(axe_source())
    found = browser.evaluate(VIOLATIONS % json.dumps({"resultTypes": ["violations"], **options}))
    assert isinstance(found, list), f"axe-core did not run: {found}"
    return found


def set_theme(browser, theme):
    browser.evaluate(f"document.documentElement.dataset.theme = '{theme}'")


@contextlib.contextmanager
def phone(browser):
    """Gives the browser a phone's screen for a while."""
    size = browser.evaluate("({ width: innerWidth, height: innerHeight })")
    browser.resize(PHONE_WIDTH, 740)
    try:
        yield
    finally:
        browser.resize(**size)


def check_page(browser):
    """Fails if the console's current page violates a rule, or puts a value or a control beside a phone's screen."""
    # A refresh would replace the elements while axe-core examines them.
    is_refreshed = browser.evaluate("document.querySelector('main').hasAttribute('data-refresh')")
    browser.evaluate("document.querySelector('main').removeAttribute('data-refresh')")
    url = browser.evaluate("location.href")

    set_theme(browser, "dark")
    assert violations(browser, runOnly=COLOUR_RULES) == [], url
    set_theme(browser, "light")
    assert violations(browser) == [], url

    with phone(browser):
        assert browser.evaluate(OFF_SCREEN % PHONE_WIDTH) == [], url
        assert browser.evaluate("document.documentElement.scrollWidth") <= PHONE_WIDTH, url

    browser.evaluate(f"document.querySelector('main').toggleAttribute('data-refresh', {json.dumps(is_refreshed)})")
