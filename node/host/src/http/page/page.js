// The read-only page. Data enters the document only as text nodes and as attributes that are named here.

const OVERVIEW_MS = 1000;
const RECORDS_MS = 3000;
const LISTS_MS = 5000;
const TIMEOUT_MS = 8000;
// A snapshot of this age means that the node's event loop hangs.
const STALE_MS = 5000;
const PAGE_RECORDS = 20;
const SEEK_HINTS = { offset: "0", version: "0", time_ms: "2026-01-31 12:00", key: "" };
const PHASES = ["batching", "versioning", "resolving", "pushing"];
const VERDICTS = {
  healthy: ["Healthy", "good"],
  degraded: ["Degraded", "warning"],
  read_only: ["Read-only", "critical"],
  unavailable: ["Unavailable", "critical"],
};

const byId = (id) => document.getElementById(id);
// The fragment has the view, and the parameters of its route.
const selection = () => Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
const selectedView = () => ["rows", "commit"].find((view) => view === selection().view) ?? "records";
const hasSelection = () => Boolean(selection().stream) || selectedView() === "commit";
const prefixQuery = () => new URLSearchParams({ prefix: byId("prefix").value });

function start() {
  poll(OVERVIEW_MS, () => "api/overview", showOverview, showDisconnected);
  const lists = [
    poll(LISTS_MS, () => `api/streams?${prefixQuery()}`, showStreams, showError("streams")),
    poll(LISTS_MS, () => `api/consumers?${prefixQuery()}`, showConsumers, showError("consumers")),
  ];
  const dataUrl = () => hasSelection() && `api/${selectedView()}?${new URLSearchParams(selection())}`;
  const showData = (body) => ({ records: showRecords, rows: showRows, commit: showCommit })[selectedView()](body);
  const refreshRecords = poll(RECORDS_MS, dataUrl, showData, showError("records"));
  byId("seek").addEventListener("submit", seek);
  byId("seek").addEventListener("input", () => {
    byId("seek-to").setCustomValidity("");
    byId("seek-to").placeholder = SEEK_HINTS[byId("seek-by").value];
  });
  byId("prefix").addEventListener("input", () => lists.forEach((refresh) => refresh()));
  addEventListener("hashchange", () => {
    showSelection();
    refreshRecords();
    byId("records").scrollIntoView({ block: "nearest" });
  });
  showSelection();
}

// Fetches url() repeatedly while the page is visible, one request at a time. Returns a function that
// refreshes now.
function poll(intervalMs, url, show, fail) {
  let timer;
  let isBusy = false;
  async function refresh() {
    if (isBusy) return;
    clearTimeout(timer);
    const asked = url();
    if (asked && !document.hidden) {
      isBusy = true;
      try {
        const response = await fetch(asked, { signal: AbortSignal.timeout(TIMEOUT_MS) });
        const body = await response.json();
        if (!response.ok) throw new Error(body.detail, { cause: body.code });
        if (asked === url()) show(body);
      } catch (error) {
        if (asked === url()) fail(error.message, error.cause);
      }
      isBusy = false;
    }
    timer = setTimeout(refresh, asked === url() ? intervalMs : 0);
  }
  document.addEventListener("visibilitychange", refresh);
  refresh();
  return refresh;
}

function seek(event) {
  event.preventDefault();
  const [by, input] = [byId("seek-by").value, byId("seek-to")];
  const time = input.value.trim().replace(" ", "T").replace(/Z?$/, "Z");
  const value = { key: input.value, time_ms: Date.parse(time) }[by] ?? input.value.replace(/[\s,v]/g, "");
  if (by !== "key" && !/^\d+$/.test(value)) {
    input.setCustomValidity(`Enter a value like ${SEEK_HINTS[by]}.`);
    return input.reportValidity();
  }
  const view = by === "key" ? "rows" : "records";
  location.hash = new URLSearchParams({ view, stream: selection().stream, [by]: value });
}

// Sections

function showOverview(overview) {
  if (overview.age_ms > STALE_MS) return showDisconnected("its event loop is not responding");
  const { health, node, epoch, replication, version } = overview;
  const [verdict, tone] = VERDICTS[health.verdict];
  showVerdict(verdict, tone, sentence(health.summary));
  document.body.classList.remove("stale");
  fill("cluster", overview.cluster ?? "");
  fill("source", `seen from ${node} · epoch ${epoch ?? "none"} · replication ${replication ?? "unknown"} · version ${version}`);
  const tolerance = (name, value) => element("div", "", element("dt", "", name), element("dd", "", value));
  fill(
    "tolerates",
    tolerance("Log servers that may fail", health.tolerates.log_servers),
    tolerance("Leader candidates that may fail", health.tolerates.leader_candidates),
    tolerance("Register may fail", health.tolerates.register ? "yes" : "no"),
  );
  const problem = ({ level, what, action }) => element("li", "", tag(level, level), " ", what, note(action));
  fill("problems", ...health.problems.map(problem));
  showNodes(health.nodes);
  showRecoveries(overview.recoveries);
  showPlots(overview);
}

function showDisconnected(why, code) {
  // A principal without `monitor` can still browse its own streams.
  const isDenied = code === "permission_denied";
  if (isDenied) showVerdict("Health hidden", "notice", why);
  else showVerdict("No response", "critical", `This node does not respond (${why}). Try another node.`);
  fill("tolerates");
  fill("problems");
  document.body.classList.toggle("stale", !isDenied);
}

function showVerdict(verdict, tone, summary) {
  byId("health").className = `wide ${tone}`;
  document.title = `${verdict} · Millrace`;
  fill("verdict", verdict);
  fill("summary", summary);
}

function showNodes(nodes) {
  const state = (node) => [
    node.up ? tag("good", "up") : tag("critical", "down"),
    node.absent ? tag("warning", "absent") : "",
    node.drained ? tag("notice", "drained") : "",
  ];
  const roles = (node) => node.roles.map((role) => tag(role === "leader" ? "accent" : "notice", words(role)));
  fill("nodes", table(nodes, [
    ["Node", "", (node) => node.node],
    ["State", "", state],
    ["Address", "", (node) => node.address ?? ""],
    ["Domain", "", (node) => node.label ?? ""],
    ["Roles", "wrap", roles],
    ["Uptime", "number", (node) => (node.up_ms === null ? "" : age(node.up_ms))],
  ]));
}

function showRecoveries(recoveries) {
  fill("recoveries", table(recoveries, [
    ["Epoch", "", (recovery) => recovery.epoch],
    ["Cause", "", (recovery) => recovery.cause],
    ["Leader", "", (recovery) => recovery.leader],
    ["Attempts", "number", (recovery) => recovery.attempts],
    ["Took", "number", (recovery) => duration(recovery.took_ms * 1000)],
    ["Began", "number", (recovery) => `${age(recovery.ago_ms)} ago`],
  ], "No live node has led a recovery."));
}

function showPlots(overview) {
  const last = overview.samples.at(-1);
  if (!last) return;
  const figure = (tone, value, unit) => [element("b", tone, value), ` ${unit}`];
  fill(
    "throughput-now",
    ...figure("accent", count(last.commits_per_second), "commits/s"),
    ...figure("warning", count(last.conflicts_per_second), "conflicts/s"),
    ...figure("", count(last.records_per_second), "records/s"),
    ...figure("", `${size(last.bytes_per_second)}/s`, ""),
  );
  const percentiles = () => [
    ...figure("accent", duration(last.p50_us), "p50"),
    ...figure("warning", duration(last.p99_us), "p99"),
  ];
  fill("latency-now", ...(last.p50_us === null ? ["no commits"] : percentiles()));
  const means = last.phase_mean_us?.map((us, index) => `${PHASES[index]} ${duration(us)}`);
  fill("phases", `Mean: ${means?.join(" · ") ?? "no commits"}`);
  plot(byId("throughput"), overview, count, [["conflicts_per_second", "warning"], ["commits_per_second", "accent"]]);
  plot(byId("latency"), overview, duration, [["p99_us", "warning"], ["p50_us", "accent"]]);
}

function showStreams({ streams, total }) {
  const tableName = (stream) => [link(stream, { view: "rows", stream }), " ", tag("notice", "table")];
  fill("streams", table(streams, [
    ["Name", "wrap", (stream) => (stream.kind === "table" ? tableName(stream.name) : streamLink(stream.name))],
    ["Records", "number", (stream) => count(stream.next_offset - stream.first_offset)],
    ["Next offset", "number", (stream) => count(stream.next_offset)],
    ["Size", "number", (stream) => size(stream.bytes)],
  ], "No streams."), omitted(streams, total, "streams"));
}

function showConsumers({ cursors, groups, total }) {
  const rows = [
    ...cursors.map(({ cursor, stream, lag, overdue_ms }) => ({
      name: [cursor, " ", overdue_ms === null ? "" : tag("warning", "lease expired")],
      kind: ["cursor on ", streamLink(stream)],
      lag,
    })),
    ...groups.map(({ group, members, lag }) => ({
      name: group,
      kind: `Kafka group, ${members} ${members === 1 ? "member" : "members"}`,
      lag,
    })),
  ];
  fill("consumers", table(rows.sort((a, b) => b.lag - a.lag), [
    ["Name", "wrap", (row) => row.name],
    ["Kind", "wrap", (row) => row.kind],
    ["Lag in records", "number", (row) => count(row.lag)],
  ], "No cursors or Kafka groups."), omitted(cursors, total, "cursors"));
}

function showSelection() {
  const { stream, version, index } = selection();
  const isCommit = selectedView() === "commit";
  fill("view", { records: "Records", rows: "Rows", commit: "Commit" }[selectedView()]);
  fill("stream", isCommit ? `version ${version}, transaction ${index ?? "any"}` : (stream ?? ""));
  byId("controls").hidden = isCommit || !stream;
  fill("links");
  fill("records", note(hasSelection() ? "Loading." : "Select a stream."));
}

function showRecords({ stream, kind, columns: schema, records, first_offset, next_offset }) {
  const [first, end] = records.length ? [records.at(-1).offset, records[0].offset + 1] : [next_offset, next_offset];
  const isLatest = !["offset", "version", "time_ms"].some((key) => key in selection());
  // Fewer records fit a page if they are large.
  const step = ((isLatest || end < next_offset) && records.length) || PAGE_RECORDS;
  fill(
    "links",
    first > first_offset ? link("Older", { stream, offset: Math.max(first_offset, first - step) }) : "",
    end < next_offset ? link("Newer", { stream, offset: end }) : "",
    isLatest ? "" : link("Latest", { stream }),
    kind === "table" ? link("Rows", { view: "rows", stream }) : "",
  );
  const empty = isLatest ? "The stream holds no records." : "No records from there on.";
  const columns = [...recordColumns(), ["Commit", "number", commitLink]];
  fill("records", schemaNote(schema), table(isLatest ? records : records.reverse(), columns, empty));
}

function schemaNote(columns) {
  return columns ? note(`Columns: ${columns}`) : "";
}

function showRows({ stream, columns, rows, next }) {
  fill("links", next ? link("Next", { view: "rows", stream, next }) : "", link("Changes", { stream }));
  fill("records", schemaNote(columns), table(rows, [
    ["Key", "bytes", (row) => row.key],
    ["Value", "bytes", (row) => row.value],
    ["Size", "number", (row) => size(row.key_bytes + row.value_bytes)],
    ["Commit", "number", commitLink],
  ], "No rows."));
}

function showCommit({ records, total, trimmed_streams }) {
  const columns = [["Stream", "wrap", ({ stream, offset }) => link(stream, { stream, offset })], ...recordColumns()];
  fill(
    "records",
    table(records, columns, "No records."),
    records.length < total ? note(`${records.length} of ${count(total)} records.`) : "",
    trimmed_streams ? note(`Streams that are trimmed past this version: ${count(trimmed_streams)}.`) : "",
  );
}

function recordColumns() {
  const headers = ({ headers, header_count }) => {
    const more = header_count - headers.length;
    return [...headers.map((pair) => pair.join("=")), ...(more ? [`and ${more} more`] : [])].join("\n");
  };
  const committed = (record) => new Date(record.commit_time_us / 1000).toISOString().replace("T", " ").slice(0, -1);
  return [
    ["Offset", "", (record) => record.offset],
    ["Committed (UTC)", "", committed],
    ["Op", "", (record) => record.op],
    ["Key", "bytes", (record) => record.key],
    ["Value", "bytes", (record) => record.value],
    ["Headers", "bytes", headers],
    ["Size", "number", (record) => size(record.key_bytes + record.value_bytes)],
  ];
}

function showError(id) {
  return (message) => fill(id, note(sentence(message)));
}

// Plots

// Draws the series, [key of a sample, tone] each, and a dashed line at each recovery.
function plot(target, { samples, recoveries, up_ms }, format, series) {
  const { width, height } = target.getBoundingClientRect();
  const [left, right, top, bottom] = [54, width - 2, 8, height - 20];
  const minutes = Math.min(5, Math.max(1, Math.ceil((up_ms - samples[0].up_ms) / 60000)));
  const spanMs = minutes * 60000;
  const shown = samples.filter((sample) => up_ms - sample.up_ms <= spanMs);
  const ceiling = roundUp(Math.max(2, ...series.flatMap(([key]) => shown.map((sample) => sample[key]))));
  const x = (agoMs) => right - (agoMs / spanMs) * (right - left);
  const y = (value) => bottom - (value / ceiling) * (bottom - top);
  const label = (text, x, y, anchor) => shape("text", { x, y, "text-anchor": anchor }, text);
  const shapes = [0, ceiling / 2, ceiling].flatMap((value) => [
    shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
    label(value ? format(value) : "0", left - 8, y(value) + 4, "end"),
  ]);
  shapes.push(label(`${minutes} min ago`, left, height - 4, "start"), label("now", right, height - 4, "end"));
  for (const { ago_ms, epoch, cause } of recoveries.filter((recovery) => recovery.ago_ms <= spanMs)) {
    const line = { class: "recovery", x1: x(ago_ms), x2: x(ago_ms), y1: top, y2: bottom };
    shapes.push(shape("line", line, shape("title", {}, `epoch ${epoch}: ${cause}`)));
  }
  for (const [key, tone] of series) {
    // A sample without a value breaks the curve.
    const runs = [[]];
    for (const sample of shown) {
      if (sample[key] === null) runs.push([]);
      else runs.at(-1).push([x(up_ms - sample.up_ms), y(sample[key])]);
    }
    for (const run of runs.filter((run) => run.length)) {
      const d = `M${run[0]}L${run.join(" ")}`;
      shapes.push(shape("path", { class: `area ${tone}`, d: `${d}V${bottom}H${run[0][0]}Z` }));
      shapes.push(shape("path", { class: `curve ${tone}`, d }));
    }
  }
  target.replaceChildren(...shapes);
}

function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 3, 4, 6, 8, 10].find((step) => step * power >= value);
}

function shape(name, attributes, ...children) {
  const created = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) created.setAttribute(key, value);
  created.append(...children);
  return created;
}

// Elements

// Leaves an unchanged section alone, so that a selection or the focus in it survives.
function fill(id, ...children) {
  const [target, next] = [byId(id), byId(id).cloneNode()];
  next.append(...children);
  if (!next.isEqualNode(target)) target.replaceChildren(...next.childNodes);
}

function element(name, className, ...children) {
  const created = document.createElement(name);
  if (className) created.className = className;
  created.append(...children.flat());
  return created;
}

// A column is [heading, class, function from a row to its content].
function table(rows, columns, textIfEmpty) {
  if (!rows.length) return note(textIfEmpty);
  const head = element("tr", "", columns.map(([heading, style]) => element("th", style, heading)));
  const line = (row) => element("tr", "", columns.map(([, style, content]) => element("td", style, content(row))));
  return element("table", "", element("thead", "", head), element("tbody", "", rows.map(line)));
}

function link(text, parameters) {
  const created = element("a", "", text);
  created.href = `#${new URLSearchParams(parameters)}`;
  return created;
}

const streamLink = (stream) => link(stream, { stream });
const commitLink = ({ version, index }) => link(version, { view: "commit", version, index });
const tag = (tone, text) => element("span", `tag ${tone}`, text);
const note = (text) => element("p", "note", text);
const omitted = (rows, total, what) =>
  rows.length < total ? note(`${rows.length} of ${count(total)} ${what}. Enter a prefix to find others.`) : "";

// Formats

const words = (name) => name.replaceAll("_", " ");
const count = (value) => Math.round(value).toLocaleString("en-US");
const size = (bytes) => scaled(bytes, [["B", 1000], ["kB", 1000], ["MB", 1000], ["GB", 1000], ["TB"]], 3);
const duration = (us) => scaled(us, [["µs", 1000], ["ms", 1000], ["s"]], 3);
const age = (ms) => scaled(Math.round(ms / 1000), [["s", 60], ["min", 60], ["h", 24], ["d"]], 2);
// Node names such as n1 keep their case.
const sentence = (text) => `${text.replace(/^[a-z](?!\d)/, (first) => first.toUpperCase())}.`;

// A unit is [name, how many of it make the next].
function scaled(value, units, digits) {
  for (const [unit, factor] of units) {
    if (!(value >= factor)) return `${value >= 100 ? Math.round(value) : Number(value.toPrecision(digits))} ${unit}`;
    value /= factor;
  }
}

start();
