// The web console. Each screen is a function that queries the admin API and renders the result. Data from the broker
// is always inserted as text, never as markup. There are no dependencies and no build step.
"use strict";

const REFRESH_MS = 2000;
const STAGES = ["read", "request_queue", "validate", "cross_shard", "append", "wal_queue", "wal_write", "wal_fsync", "replication", "wakeup", "handle", "response_send"];

const byId = (id) => document.getElementById(id);

// Creates an element. Each child is an element or text.
function make(name, attributes = {}, ...children) {
  const svg = ["svg", "rect", "text", "line"].includes(name);
  const element = svg ? document.createElementNS("http://www.w3.org/2000/svg", name) : document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) element.addEventListener(key.slice(2), value);
    else element.setAttribute(key, value);
  }
  element.append(...children.map((child) => (child instanceof Node ? child : String(child ?? "-"))));
  return element;
}

async function getJson(path) {
  const response = await fetch(path);
  if (!response.ok) throw new Error((await response.text()).trim() || response.statusText);
  return response.json();
}

function duration(ns) {
  if (ns == null) return "-";
  for (const [unit, size] of [["s", 1e9], ["ms", 1e6], ["us", 1e3]])
    if (ns >= size) return (ns / size).toPrecision(3).replace(/\.0+$/, "") + " " + unit;
  return ns + " ns";
}

// Renders a table whose rows are arrays. Numeric columns are right-aligned.
function table(columns, rows) {
  const cell = (kind, value, number) => {
    const inside = value instanceof Node ? value : typeof value === "number" ? value.toLocaleString("en") : value;
    return make(kind, number ? { class: "number" } : {}, inside);
  };
  const isNumber = columns.map((_, at) => rows.length > 0 && rows.every((row) => typeof row[at] === "number"));
  const head = make("tr", {}, ...columns.map((name, at) => cell("th", name, isNumber[at])));
  const body = rows.map((row) => make("tr", {}, ...row.map((value, at) => cell("td", value, isNumber[at]))));
  return make("table", {}, head, ...body);
}

const card = (name, value) => make("div", { class: "card" }, name, make("b", {}, value));
const meter = (share) => {
  const full = make("div", { style: `width: ${Math.min(100, share * 100)}%` });
  return make("div", { class: "meter", title: Math.round(share * 100) + "%" }, full);
};
const longest = (stages) => Object.entries(stages).sort((a, b) => b[1] - a[1])[0]?.[0];

async function overviewScreen() {
  const [latency, shards] = await Promise.all([getJson("v1/latency?last=10&percentile=50,99,99.9"), getJson("v1/shards")]);
  const seconds = latency.since.seconds || 1;
  const produce = latency.apis.find((api) => api.api === "Produce");
  const at = (place) => duration(produce?.percentiles[place]?.upper_bound_ns);
  const requests = latency.apis.reduce((sum, api) => sum + api.requests, 0);
  const cards = [card("Requests/s", Math.round(requests / seconds).toLocaleString("en"))];
  cards.push(card("Produce p50", at(0)), card("p99", at(1)), card("p99.9", at(2)));
  if (shards.error_budget_remaining != null) cards.push(card("Error budget remaining", Math.round(shards.error_budget_remaining * 100) + "%"));
  const apis = latency.apis.map((api) => [
    make("a", { href: `#latency?api=${api.api}&percentile=99&last=60` }, api.api),
    Math.round(api.requests / seconds),
    ...api.percentiles.map((at) => duration(at.upper_bound_ns)),
    longest(api.percentiles[1]?.stages ?? {}),
  ]);
  const rows = shards.shards.map((shard) => [shard.shard, meter(shard.busy_ratio), shard.stalls]);
  return [
    make("div", { class: "cards" }, ...cards),
    make("h2", {}, "Recent requests"),
    table(["API", "requests/s", "p50", "p99", "p99.9", "longest stage at p99"], apis),
    make("h2", {}, "Shards"),
    table(["shard", "busy", "stalls since startup"], rows),
  ];
}

// Renders a waterfall chart: one bar per stage, each starting where the previous one ends.
function waterfall(stages) {
  const passed = STAGES.filter((stage) => stages[stage] != null);
  const all = passed.reduce((sum, stage) => sum + stages[stage], 0) || 1;
  const [width, height, left] = [900, 24, 200];
  const svg = make("svg", { viewBox: `0 0 ${width + left + 80} ${passed.length * height}`, width: "100%" });
  let before = 0;
  passed.forEach((stage, at) => {
    const [x, long] = [left + (before / all) * width, Math.max(1, (stages[stage] / all) * width)];
    const y = at * height;
    svg.append(
      make("text", { x: 0, y: y + 16, fill: "currentColor" }, stage),
      make("text", { x: left - 10, y: y + 16, fill: "currentColor", "text-anchor": "end" }, duration(stages[stage])),
      make("rect", { x, y: y + 4, width: long, height: height - 8, fill: "var(--bar)" }),
    );
    before += stages[stage];
  });
  return svg;
}

const choice = (name, chosen, values) => {
  // The URL may select a value that is not in the list.
  const all = values.includes(chosen) ? values : [chosen, ...values];
  const options = all.map((value) => make("option", value === chosen ? { selected: "" } : {}, value));
  return make("label", {}, name + " ", make("select", { name }, ...options));
};

// Creates a form that stores its values in the URL fragment.
function chooser(screen, ...fields) {
  const form = make("form", {}, ...fields);
  form.addEventListener("change", () => {
    location.hash = `${screen}?${new URLSearchParams(new FormData(form))}`;
  });
  return form;
}

async function latencyScreen(chosen) {
  const { api = "Produce", percentile = "99", last = "60" } = chosen;
  const response = await getJson(`v1/latency?${new URLSearchParams({ api, percentile, last })}`);
  const fields = [choice("api", api, ["Produce", "Fetch", "Metadata", "OffsetCommit", "JoinGroup", "Heartbeat"])];
  fields.push(choice("percentile", percentile, ["50", "90", "99", "99.9", "99.99"]), choice("last", last, ["10", "60", "600", "3600"]));
  const form = chooser("latency", ...fields);
  const of = response.apis[0];
  if (!of) return [form, make("p", {}, `No ${api} requests in this period.`)];
  const at = of.percentiles[0];
  const summary = `p${percentile} of ${of.requests.toLocaleString("en")} requests: ${duration(at.lower_bound_ns)} to ${duration(at.upper_bound_ns)}. Average time per stage:`;
  const parts = [form, make("p", {}, summary), waterfall(at.stages)];
  if (at.stages.replication) {
    const replicated = (await getJson("v1/slow")).slowest.filter((one) => one.slowest_follower !== null);
    const waited = (its) => its.reduce((sum, one) => sum + (one.stages.replication ?? 0), 0);
    const followers = [...Map.groupBy(replicated, (one) => one.slowest_follower)].sort((a, b) => waited(b[1]) - waited(a[1]));
    const rows = followers.map(([broker, its]) => [broker, its.length, duration(waited(its))]);
    parts.push(table(["slowest follower", "recent slow requests", "total wait"], rows));
  }
  return parts;
}

async function historyScreen(chosen) {
  const { api = "Produce" } = chosen;
  const response = await getJson(`v1/history?api=${encodeURIComponent(api)}`);
  const canvas = make("canvas", { width: 1800, height: 640 });
  const listed = make("div");
  const drawn = Date.now();
  draw(canvas, response.intervals);
  canvas.addEventListener("click", async (event) => {
    const { right, width } = canvas.getBoundingClientRect();
    const back = Math.ceil(((right - event.clientX) / width) * columns(response.intervals));
    const interval = response.intervals.at(-Math.max(back, 1));
    if (!interval) return;
    const slow = (await getJson("v1/slow")).slowest.filter((one) => {
      const ago = (drawn - one.end_time_ms) / 1000;
      return ago <= interval.age_s && ago >= interval.age_s - interval.duration_s;
    });
    const when = new Date(drawn - interval.age_s * 1000).toLocaleTimeString();
    listed.replaceChildren(make("h2", {}, `Slowest requests in the ${interval.duration_s} s starting at ${when}`), slowest(slow));
  });
  const form = chooser("history", choice("api", api, ["Produce", "Fetch", "Metadata", "OffsetCommit"]));
  const legend = "Latency (vertical) over time (horizontal). Darker cells contain more requests. Red marks are shard stalls, blue marks are compactions. Click a column from the last two minutes to list its slowest requests.";
  return [form, canvas, make("p", {}, legend), listed];
}

// Returns the number of heat map columns. The newest interval is on the right.
const columns = (intervals) => Math.max(intervals.length, 30);

// Draws the heat map: one column per interval, one cell per histogram bucket.
function draw(canvas, intervals) {
  const paint = canvas.getContext("2d");
  const [low, high, foot] = [Math.log(10e3), Math.log(10e9), 20];
  const height = canvas.height - foot;
  const y = (ns) => height * (1 - (Math.log(Math.max(ns, 1)) - low) / (high - low));
  const wide = canvas.width / columns(intervals);
  paint.font = "20px sans-serif";
  intervals.forEach((interval, at) => {
    const x = canvas.width - (intervals.length - at) * wide;
    const most = Math.max(...interval.buckets.map(([, , count]) => count), 1);
    for (const [from, below, count] of interval.buckets) {
      paint.fillStyle = `rgba(42, 120, 214, ${0.15 + (0.85 * Math.log1p(count)) / Math.log1p(most)})`;
      paint.fillRect(x, y(below), Math.ceil(wide), Math.max(2, y(from || below / 2) - y(below)));
    }
    const marks = [["reactor_stalls", "#d6452a"], ["compactions", "#2a78d6"]];
    marks.forEach(([name, colour], row) => {
      paint.fillStyle = colour;
      if (interval.events[name]) paint.fillRect(x, height + 2 + row * 9, Math.max(3, wide - 1), 7);
    });
  });
  paint.fillStyle = getComputedStyle(document.body).color;
  for (const ns of [1e5, 1e6, 1e7, 1e8, 1e9]) paint.fillText(duration(ns), 4, y(ns));
}

const slowest = (rows) =>
  table(
    ["duration", "API", "partition", "client", "shard", "longest stage", "slowest follower"],
    rows.map((one) => [duration(one.duration_ns), one.api, one.partition, one.client, one.shard, longest(one.stages), one.slowest_follower]),
  );

async function clientsScreen() {
  const { slowest: rows } = await getJson("v1/slow");
  const by = (name) => {
    const found = Map.groupBy(rows, (one) => one[name] || "-");
    const all = [...found].map(([of, its]) => [of, its.length, duration(its[0].duration_ns), longest(its[0].stages)]);
    return table([name, "slow requests", "max latency", "longest stage"], all);
  };
  const parts = [make("h2", {}, "Recent slow requests by client"), by("client")];
  parts.push(make("h2", {}, "Recent slow requests by partition"), by("partition"));
  try {
    const { groups } = await getJson("v1/groups");
    const time = (seconds) => (seconds === null ? null : duration(Math.round(seconds * 1e9)));
    const lagging = groups.map((one) => [one.group, one.state, one.lag, time(one.lag_seconds)]);
    parts.push(make("h2", {}, "Consumer groups by lag"), table(["group", "state", "lag (records)", "lag (time)"], lagging));
  } catch (error) {
    parts.push(make("p", { class: "fault" }, error.message));
  }
  parts.push(make("h2", {}, "Slowest requests"), slowest(rows.slice(0, 20)));
  return parts;
}

async function topicsScreen(chosen) {
  if (chosen.topic) return messages(chosen);
  const { topics: all } = await getJson("v1/topics");
  const link = (one) => make("a", { href: `#topics?topic=${encodeURIComponent(one.topic)}` }, one.topic);
  return [table(["topic", "partitions", "records (approx.)"], all.map((one) => [link(one), one.partitions, one.records]))];
}

async function messages({ topic }) {
  const title = make("h2", {}, topic);
  try {
    const { records } = await getJson(`v1/messages?topic=${encodeURIComponent(topic)}`);
    const bytes = (value) => make("span", {}, value ?? "null");
    const rows = records.map((one) => [one.partition, one.offset, new Date(one.timestamp).toISOString(), bytes(one.key), bytes(one.value)]);
    return [title, table(["partition", "offset", "time", "key", "value"], rows)];
  } catch (error) {
    return [title, make("p", {}, error.message)];
  }
}

// The arguments come from the URL, which anyone can send. No quoting is safe in every shell, so unsafe ones are replaced.
const shellWord = (text) => (/^[\w.][\w.-]*$/.test(text) ? text : "NAME");
const SCREENS = {
  overview: [overviewScreen, () => "tailwater top"],
  latency: [latencyScreen, ({ api = "Produce", percentile = "99", last = "60" }) => `tailwater latency ${shellWord(api)} ${shellWord("p" + percentile)} --last ${shellWord(last + "s")}`],
  history: [historyScreen, () => "tailwater latency --slow"],
  clients: [clientsScreen, () => "tailwater top --by client"],
  topics: [topicsScreen, ({ topic }) => (topic ? `tailwater consume ${shellWord(topic)} --tail 20 --format jsonl` : "tailwater topics list")],
};

let generation = 0;
let loading = false;

// Reloads the screen unless a request is still in flight.
async function refresh() {
  if (!loading) await show();
}

async function show() {
  const mine = ++generation;
  loading = true;
  const [name, query] = (location.hash.slice(1) || "overview").split("?");
  const [screen, command] = SCREENS[name] ?? SCREENS.overview;
  const chosen = Object.fromEntries(new URLSearchParams(query));
  for (const link of document.querySelectorAll("nav a")) link.className = link.hash === "#" + name ? "here" : "";
  byId("command").textContent = command(chosen);
  try {
    const parts = await screen(chosen);
    // Discard the result if the user has switched screens or is using a drop-down.
    if (mine !== generation || document.activeElement?.tagName === "SELECT") return;
    byId("screen").replaceChildren(...parts);
    byId("state").textContent = new Date().toLocaleTimeString();
    byId("state").className = "";
  } catch (error) {
    if (mine !== generation) return;
    byId("state").textContent = error.message;
    byId("state").className = "bad";
  } finally {
    if (mine === generation) loading = false;
  }
}

addEventListener("hashchange", () => {
  document.activeElement?.blur();
  show();
});
setInterval(() => {
  const [name] = location.hash.slice(1).split("?");
  // These screens do not auto-refresh, which would discard what the user has selected.
  if (!document.hidden && !["history", "topics"].includes(name)) refresh();
}, REFRESH_MS);
show();
