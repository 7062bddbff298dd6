// Adds refresh, search, dialogs, chart values, the live tail, the menu button and the theme switch to pages that the server
// renders. The only markup that it inserts comes from the server's templates.
"use strict";

const REFRESH_MS = 5000;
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

const isInUse = () => find("dialog[open], main :is(input, select):focus, main :focus-visible, .plot:hover") || !getSelection().isCollapsed;

async function refresh() {
  const url = location.href;
  if (!document.hidden && find("main[data-refresh]") && !isInUse()) {
    const page = await load(url);
    if (page && find("main", page) && url === location.href && !isInUse()) {
      const positions = [...document.querySelectorAll(".scroll")].map((box) => [box.scrollLeft, box.scrollTop]);
      find("main").replaceWith(find("main", page));
      document.querySelectorAll(".scroll").forEach((box, index) => box.scrollTo(...(positions[index] ?? [0, 0])));
      startTail();
    }
  }
  setTimeout(refresh, REFRESH_MS);
}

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
  dialog.showModal();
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
  setTimeout(refresh, REFRESH_MS);
});
