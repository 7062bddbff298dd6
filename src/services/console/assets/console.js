// Adds refresh, search, dialogs, chart values, the live tail, the menu button and the theme switch to pages that the server
// renders. The only markup that it inserts comes from the server's templates.
"use strict";

const REFRESH_MS = 5000;
const STALE_MS = 12000;
const TYPING_PAUSE_MS = 1000;
const SEARCH_DELAY_MS = 200;
const REQUEST_TIMEOUT_MS = 30000;
const TAIL_ROWS_MAX = 200;

const root = document.documentElement;
const find = (selector, parent = document) => parent.querySelector(selector);

// This runs before the first paint, so the other theme never flashes.
if (localStorage.theme) root.dataset.theme = localStorage.theme;

// Handles an event on any element that matches the selector, including those that a refresh adds.
function on(type, selector, handle) {
  document.addEventListener(type, (event) => {
    const element = event.target.closest?.(selector);
    if (element) handle(element, event);
  });
}

// Fetches a page. Follows a redirect by navigating, and returns null then or if the console does not respond.
async function load(url, options = {}) {
  try {
    const response = await fetch(url, { ...options, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
    const text = await response.text();
    find("#offline").hidden = true;
    if (!response.redirected) return new DOMParser().parseFromString(text, "text/html");
    location.assign(response.url);
  } catch {
    find("#offline").hidden = false;
  }
  return null;
}

on("click", "#theme", () => {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  localStorage.theme = root.dataset.theme = isDark ? "light" : "dark";
});

on("click", "#menu", (button) => (button.ariaExpanded = button.ariaExpanded !== "true"));

// Following the link could load the page again, which would lose a query's result.
on("click", "#skip", (link, event) => {
  event.preventDefault();
  find("#content").focus();
});

// Refresh

let [refreshedAt, typedAt, isRefreshing] = [Date.now(), 0, false];

on("input", "main *", () => (typedAt = Date.now()));

// Returns why new content would disturb the user right now, if it would.
function obstacle() {
  if (!getSelection().isCollapsed && find("main").contains(getSelection().anchorNode)) return "text is selected";
  if (CSS.supports("selector(:open)") ? find("main select:open") : find("main select:focus")) return "a list is open";
  if (Date.now() - typedAt < TYPING_PAUSE_MS) return "you are typing";
}

// Marks the content if it is older than it should be, for whatever reason.
function markIfStale() {
  if (!find("#stale")) return;
  const isStale = !!find("main[data-refresh]") && Date.now() - refreshedAt > STALE_MS;
  const reason = obstacle() ?? "no new data has arrived";
  const text = isStale ? `Out of date. This page shows the state at ${find("#updated").textContent} UTC, because ${reason}.` : "";
  if (find("#stale").textContent !== text) find("#stale").textContent = text;
  find("#stale").hidden = !isStale;
  find("main").classList.toggle("stale", isStale);
}

// Returns the controls in `main` that look like `control` and have the same effect.
function twins(control, main) {
  const attributes = ["href", "name", "formaction", "data-open", "data-fill"];
  const key = (element) => JSON.stringify(attributes.map((name) => element.getAttribute(name)));
  return [...main.querySelectorAll(control.localName)].filter((element) => key(element) === key(control));
}

// Replaces the content, but keeps the focus, what the user has typed, and the scroll positions.
function replaceMain(fresh) {
  const [old, focused] = [find("main"), document.activeElement];
  const twin = old.contains(focused) && twins(focused, fresh)[twins(focused, old).indexOf(focused)];
  const hadFocus = old.contains(focused);
  const positions = [...old.querySelectorAll(".scroll")].map((box) => [box.scrollLeft, box.scrollTop]);

  for (const dialog of document.querySelectorAll("dialog[open]")) find(`#${dialog.id}`, fresh)?.remove();
  old.replaceWith(fresh);
  fresh.querySelectorAll(".scroll").forEach((box, index) => box.scrollTo(...(positions[index] ?? [0, 0])));

  if (twin && focused.matches("input")) {
    twin.replaceWith(focused);
    focused.focus({ preventScroll: true });
  } else if (hadFocus) {
    (twin || find("#content")).focus({ preventScroll: true });
  }
}

async function refresh() {
  if (isRefreshing || document.hidden || !find("main[data-refresh]") || obstacle()) return;
  const url = location.href;
  isRefreshing = true;
  const page = await load(url);
  isRefreshing = false;
  if (page && find("main", page) && url === location.href && !obstacle()) {
    replaceMain(find("main", page));
    refreshedAt = Date.now();
    startTail();
  }
  markIfStale();
}

function refreshPeriodically() {
  setTimeout(() => refresh().finally(refreshPeriodically), REFRESH_MS);
}

document.addEventListener("visibilitychange", () => {
  markIfStale();
  if (Date.now() - refreshedAt > REFRESH_MS) refresh();
});

// Search

let searchTimer;
on("input", "[data-search]", (form) => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(async () => {
    const url = new URL(`?${new URLSearchParams(new FormData(form))}`, location);
    history.replaceState(null, "", url);
    const [page, rows] = [await load(url), `[data-rows="${form.dataset.search}"]`];
    if (page && location.search === url.search) find(rows, page) ? find(rows).replaceWith(find(rows, page)) : location.reload();
  }, SEARCH_DELAY_MS);
});

on("change", "[data-submit-on-change]", (form) => form.submit());

on("keydown", "#query", (form, event) => {
  if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) form.requestSubmit();
});

// Changes

on("click", "[data-open]", (button) => {
  const dialog = document.getElementById(button.dataset.open);
  const form = find("form", dialog);
  form.reset();
  for (const [name, value] of JSON.parse(button.dataset.fill)) form.elements[name].value = value;

  // Keep the dialog outside the content while it is open, so that the content can be refreshed behind it.
  find("main").before(dialog);
  dialog.onclose = () => {
    if (dialog.open) return;
    find("main").append(dialog);
    if (!button.isConnected) twins(button, find("main"))[0]?.focus();
  };
  dialog.showModal();
});

// The field `at` counts only if the list beside it says Time or Offset, so keep the two in agreement.
const usesAt = (select) => ["time", "offset"].includes(select.value);

on("input", "[name=at]", (input) => {
  const select = find("select[name=to], select[name=from]", input.form);
  if (!select || (usesAt(select) && !select.isGuessed)) return;
  select.value = /^\s*\d*\s*$/.test(input.value) ? "offset" : "time";
  select.isGuessed = true;
});

on("change", "select[name=to], select[name=from]", (select) => {
  select.isGuessed = false;
  if (!usesAt(select)) select.form.elements.at.value = "";
});

on("click", "dialog [data-close]", (button, event) => {
  event.preventDefault();
  button.closest("dialog").close();
});

// Shows the confirmation or the error in a second dialog, so that the first keeps what the user has typed.
on("submit", "[data-change]", async (form, event) => {
  event.preventDefault();
  const button = event.submitter;
  button.disabled = true;
  const action = button.getAttribute("formaction") ?? form.getAttribute("action");
  const page = await load(action, { method: "POST", body: new URLSearchParams(new FormData(form)) });
  button.disabled = false;
  if (!page && find("#offline").hidden) return;
  const review = find("#review");
  const text = page ? page.body.textContent : "The console did not respond. Check whether the change was applied before you repeat it.";
  review.replaceChildren((page && find("#result", page)) ?? Object.assign(document.createElement("p"), { className: "empty", textContent: text }));
  if (!find("form", review)) {
    const back = Object.assign(document.createElement("button"), { textContent: "Back" });
    back.dataset.close = "";
    review.appendChild(document.createElement("footer")).append(back);
  }
  if (!review.open) review.showModal();
  find("input[required], [data-close]", review).focus();
});

// Charts

// Shows in the legend the values nearest to a time, or else the latest ones.
function showValues(chart, time) {
  for (const line of chart.querySelectorAll("[data-points]")) {
    const points = (line.points ??= JSON.parse(line.dataset.points));
    const nearest = (a, b) => (Math.abs(a[0] - time) <= Math.abs(b[0] - time) ? a : b);
    find("strong", line).textContent = (time ? points.reduce(nearest) : points.at(-1))[1];
  }
  find("time", chart).textContent = time ? new Date(time).toISOString().slice(11, 19) : "";
  for (const crosshair of chart.querySelectorAll(".crosshair")) crosshair.hidden = !time;
}

on("pointermove", ".plot", (plot, event) => {
  const [axis, box] = [JSON.parse(plot.dataset.axis), plot.getBoundingClientRect()];
  const x = Math.min(axis.right, Math.max(axis.left, (event.clientX - box.left) / box.width));
  find(".crosshair", plot).style.left = `${x * 100}%`;
  showValues(plot.parentNode, axis.start + ((x - axis.left) / (axis.right - axis.left)) * (axis.end - axis.start));
});

on("pointerout", ".plot", (plot) => showValues(plot.parentNode, null));

// Live tail

function startTail() {
  const [rows, status, button] = ["#tail", "#tail-status", "#tail-pause"].map((id) => find(id));
  if (!rows) return;
  const url = new URL(rows.dataset.stream, document.baseURI);
  let [stream, skipped] = [null, 0];
  const stop = (message) => {
    stream.close();
    [stream, status.textContent, button.textContent] = [null, message, "Resume"];
  };
  const start = () => {
    [stream, button.textContent] = [new EventSource(url), "Pause"];
    stream.onmessage = (event) => {
      const data = JSON.parse(event.data);
      url.searchParams.set("cursor", event.lastEventId);
      rows.insertAdjacentHTML("afterbegin", data.html);
      while (rows.children.length > TAIL_ROWS_MAX) rows.lastChild.remove();
      skipped += data.skipped;
      status.textContent = skipped ? `Live. Skipped ${skipped.toLocaleString("en")} messages to keep up.` : "Live. New messages appear at the top.";
    };
    stream.addEventListener("problem", (event) => stop(JSON.parse(event.data)));
    stream.onerror = () => {
      if (stream.readyState === EventSource.CLOSED) stop("The session has ended. Reload the page.");
      else status.textContent = "Reconnecting…";
    };
  };
  button.onclick = () => (stream ? stop("Paused.") : start());
  start();
}

addEventListener("DOMContentLoaded", () => {
  const url = new URL(location);
  if (url.searchParams.has("notice")) {
    url.searchParams.delete("notice");
    history.replaceState(null, "", url);
  }
  startTail();
  refreshPeriodically();
  setInterval(markIfStale, 1000);
});
