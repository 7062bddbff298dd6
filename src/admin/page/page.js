// The console: each screen is a function that asks the broker and draws. What comes from it is text, never
// markup. No library, no build.
"use strict";

const REFRESH_MS = 2000;
const STAGES = ["read", "order", "check", "mesh", "append", "queue", "write", "sync", "wake", "handle", "reply"];

const byId = (id) => document.getElementById(id);

// An element with attributes and children, which are elements or text.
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

async function ask(path) {
  const answer = await fetch(path);
  if (!answer.ok) throw new Error((await answer.text()).trim() || answer.statusText);
  return answer.json();
}

function duration(ns) {
  if (ns == null) return "-";
  for (const [unit, size] of [["s", 1e9], ["ms", 1e6], ["us", 1e3]])
    if (ns >= size) return (ns / size).toPrecision(3).replace(/\.0+$/, "") + " " + unit;
  return ns + " ns";
}

// Rows are arrays; a number stands to the right.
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

async function now() {
  const [latency, shards] = await Promise.all([ask("v1/latency?last=10&percentile=50,99,99.9"), ask("v1/shards")]);
  const seconds = latency.since.seconds || 1;
  const produce = latency.apis.find((api) => api.api === "Produce");
  const at = (place) => duration(produce?.percentiles[place]?.below);
  const requests = latency.apis.reduce((sum, api) => sum + api.requests, 0);
  const cards = [card("requests a second", Math.round(requests / seconds).toLocaleString("en"))];
  cards.push(card("Produce p50", at(0)), card("p99", at(1)), card("p99.9", at(2)));
  if (shards.budget != null) cards.push(card("error budget left", Math.round(shards.budget * 100) + "%"));
  const apis = latency.apis.map((api) => [
    make("a", { href: `#why?api=${api.api}&percentile=99&last=60` }, api.api),
    Math.round(api.requests / seconds),
    ...api.percentiles.map((at) => duration(at.below)),
    longest(api.percentiles[1]?.stages ?? {}),
  ]);
  const rows = shards.shards.map((shard) => [shard.shard, meter(shard.busy), shard.stalls]);
  return [
    make("div", { class: "cards" }, ...cards),
    make("h2", {}, "Requests of the last seconds"),
    table(["API", "a second", "p50", "p99", "p99.9", "most of p99 is spent in"], apis),
    make("h2", {}, "Shards"),
    table(["shard", "busy", "stalls since the start"], rows),
  ];
}

// A bar for each stage, each beginning where the one before ended.
function waterfall(stages) {
  const passed = STAGES.filter((stage) => stages[stage] != null);
  const all = passed.reduce((sum, stage) => sum + stages[stage], 0) || 1;
  const [width, height, left] = [900, 24, 160];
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
  // A link may name another one.
  const all = values.includes(chosen) ? values : [chosen, ...values];
  const options = all.map((value) => make("option", value === chosen ? { selected: "" } : {}, value));
  return make("label", {}, name + " ", make("select", { name }, ...options));
};

// A form whose values become the link of the screen.
function chooser(screen, ...fields) {
  const form = make("form", {}, ...fields);
  form.addEventListener("change", () => {
    location.hash = `${screen}?${new URLSearchParams(new FormData(form))}`;
  });
  return form;
}

async function why(chosen) {
  const { api = "Produce", percentile = "99", last = "60" } = chosen;
  const answer = await ask(`v1/latency?${new URLSearchParams({ api, percentile, last })}`);
  const fields = [choice("api", api, ["Produce", "Fetch", "Metadata", "OffsetCommit", "JoinGroup", "Heartbeat"])];
  fields.push(choice("percentile", percentile, ["50", "90", "99", "99.9", "99.99"]), choice("last", last, ["10", "60", "600", "3600"]));
  const form = chooser("why", ...fields);
  const of = answer.apis[0];
  if (!of) return [form, make("p", {}, `There was no ${api} in that time.`)];
  const at = of.percentiles[0];
  const sentence = `p${percentile} of ${of.requests.toLocaleString("en")} requests: ${duration(at.from)} to ${duration(at.below)}. Where that time went, on average:`;
  return [form, make("p", {}, sentence), waterfall(at.stages)];
}

async function time(chosen) {
  const { api = "Produce" } = chosen;
  const answer = await ask(`v1/history?api=${encodeURIComponent(api)}`);
  const canvas = make("canvas", { width: 1800, height: 640 });
  const listed = make("div");
  const drawn = Date.now();
  draw(canvas, answer.intervals);
  canvas.addEventListener("click", async (event) => {
    const { right, width } = canvas.getBoundingClientRect();
    const back = Math.ceil(((right - event.clientX) / width) * columns(answer.intervals));
    const interval = answer.intervals.at(-Math.max(back, 1));
    if (!interval) return;
    const slow = (await ask("v1/slow")).slowest.filter((one) => {
      const ago = (drawn - one.ended_ms) / 1000;
      return ago <= interval.ago && ago >= interval.ago - interval.seconds;
    });
    const when = new Date(drawn - interval.ago * 1000).toLocaleTimeString();
    listed.replaceChildren(make("h2", {}, `Slowest requests of the ${interval.seconds} s from ${when} on`), slowest(slow));
  });
  const form = chooser("time", choice("api", api, ["Produce", "Fetch", "Metadata", "OffsetCommit"]));
  const legend = "Darker is more requests; upwards is slower. Marks below: red a stall, blue a compaction. A click lists the slowest of that moment, for two minutes back.";
  return [form, canvas, make("p", {}, legend), listed];
}

// There is room for so many: the last ones stand at the right.
const columns = (intervals) => Math.max(intervals.length, 30);

// Each interval a column, each bucket of its histogram a cell.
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
    const marks = [["loop_stalls", "#d6452a"], ["compactions", "#2a78d6"]];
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
    ["took", "API", "about", "client", "shard", "most of it in"],
    rows.map((one) => [duration(one.took), one.api, one.about, one.client, one.shard, longest(one.stages)]),
  );

async function who() {
  const { slowest: rows } = await ask("v1/slow");
  const by = (name) => {
    const found = Map.groupBy(rows, (one) => one[name] || "-");
    const all = [...found].map(([of, its]) => [of, its.length, duration(its[0].took), longest(its[0].stages)]);
    return table([name === "about" ? "partition" : name, "of the slowest", "worst", "most of it in"], all);
  };
  const parts = [make("h2", {}, "Clients with the slowest requests of the last minutes"), by("client")];
  parts.push(make("h2", {}, "Partitions that they were about"), by("about"));
  try {
    const { groups } = await ask("v1/groups");
    const time = (seconds) => (seconds === null ? null : duration(Math.round(seconds * 1e9)));
    const lagging = groups.map((one) => [one.group, one.state, one.lag, time(one.behind)]);
    parts.push(make("h2", {}, "Groups, the furthest behind first"), table(["group", "state", "records behind", "time behind"], lagging));
  } catch (error) {
    parts.push(make("p", { class: "fault" }, error.message));
  }
  parts.push(make("h2", {}, "The slowest requests"), slowest(rows.slice(0, 20)));
  return parts;
}

async function topics(chosen) {
  if (chosen.topic) return messages(chosen);
  const { topics: all } = await ask("v1/topics");
  const link = (one) => make("a", { href: `#topics?topic=${encodeURIComponent(one.topic)}` }, one.topic);
  return [table(["topic", "partitions", "records, about"], all.map((one) => [link(one), one.partitions, one.records]))];
}

async function messages({ topic }) {
  const title = make("h2", {}, topic);
  try {
    const { records } = await ask(`v1/messages?topic=${encodeURIComponent(topic)}`);
    const bytes = (value) => make("span", {}, value ?? "null");
    const rows = records.map((one) => [one.partition, one.offset, new Date(one.timestamp).toISOString(), bytes(one.key), bytes(one.value)]);
    return [title, table(["partition", "offset", "time", "key", "value"], rows)];
  } catch (error) {
    return [title, make("p", {}, error.message)];
  }
}

// The arguments come from the URL, which anyone can send. No quoting is safe in every shell, so others are left out.
const shellWord = (text) => (/^[\w.][\w.-]*$/.test(text) ? text : "NAME");
const SCREENS = {
  now: [now, () => "tailwater top"],
  why: [why, ({ api = "Produce", percentile = "99", last = "60" }) => `tailwater latency ${shellWord(api)} ${shellWord("p" + percentile)} --last ${shellWord(last + "s")}`],
  time: [time, () => "tailwater latency --slow"],
  who: [who, () => "tailwater top --by client"],
  topics: [topics, ({ topic }) => (topic ? `tailwater consume ${shellWord(topic)} --tail 20 --format jsonl` : "tailwater topics list")],
};

let turn = 0;
let asking = false;

// Again, unless the last answer is still waited for.
async function refresh() {
  if (!asking) await show();
}

async function show() {
  const mine = ++turn;
  asking = true;
  const [name, query] = (location.hash.slice(1) || "now").split("?");
  const [screen, command] = SCREENS[name] ?? SCREENS.now;
  const chosen = Object.fromEntries(new URLSearchParams(query));
  for (const link of document.querySelectorAll("nav a")) link.className = link.hash === "#" + name ? "here" : "";
  byId("command").textContent = command(chosen);
  try {
    const parts = await screen(chosen);
    // Another screen was chosen meanwhile, or somebody is choosing.
    if (mine !== turn || document.activeElement?.tagName === "SELECT") return;
    byId("screen").replaceChildren(...parts);
    byId("state").textContent = new Date().toLocaleTimeString();
    byId("state").className = "";
  } catch (error) {
    if (mine !== turn) return;
    byId("state").textContent = error.message;
    byId("state").className = "bad";
  } finally {
    if (mine === turn) asking = false;
  }
}

addEventListener("hashchange", () => {
  document.activeElement?.blur();
  show();
});
setInterval(() => {
  const [name] = location.hash.slice(1).split("?");
  // What was clicked for stays.
  if (!document.hidden && !["time", "topics"].includes(name)) refresh();
}, REFRESH_MS);
show();
