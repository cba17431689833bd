// Who reads and writes how much, what limits a mount, what clients contend for, and who holds whom up.

import { h } from "./dom.js";
import { byName, count, millis, percent, plural, rate, share, size, speed } from "./format.js";
import { asked, bar, card, choice, empty, pathBy, search, table } from "./parts.js";

const ROWS_SHOWN = 12;
const CONTENDED_SHOWN = 5; // the leader is asked for the path of each
const REQUEST_BYTES = 4096; // what a request weighs in the choice of the busiest mount
const SOURCES = { chunkservers: "chunkservers", cold_tier: "cold tier", node_cache: "node's cache", memory: "mount's memory", metadata: "metadata service" };
const CAUSES = { lock: "a file lock", write: "uncommitted writes", cache: "a cache to be dropped" };
const ORDERS = {
  bytes: (row) => row.read_bytes_per_s + row.written_bytes_per_s,
  requests: (row) => Math.floor(row.metadata_requests_per_s + row.data_requests_per_s),
  name: () => 0,
};
const settings = { filter: "", order: "bytes", session: null };

/** A session is named HOST:PID:PLACE. */
function name(client) {
  const [host, pid, ...place] = client.split(":");
  return [h("b", host), " ", place.join(":"), pid && h("small", ` pid ${pid}`)];
}

const isTroubled = (row) => row.has_lost || row.is_fenced || row.is_silent;
const load = (row) => (row.is_silent ? 0 : ORDERS.bytes(row) + REQUEST_BYTES * ORDERS.requests(row));
const isMount = (row) => row.client.split(":")[2]?.startsWith("/");

export function clients({ cluster }, [chosen]) {
  const weight = ORDERS[settings.order];
  const rows = cluster.clients.filter((row) => row.client.toLowerCase().includes(settings.filter))
    .sort((a, b) => isTroubled(b) - isTroubled(a) || weight(b) - weight(a) || byName(a.client, b.client));
  // Unless the user has chosen one, the profile stays with a mount until another is clearly busier.
  const kept = cluster.clients.find((row) => row.sessions[0] === Number(chosen ?? settings.session));
  const mounts = rows.filter((row) => isMount(row) && !row.is_silent);
  const [busiest] = mounts.toSorted((a, b) => load(b) - load(a));
  const picked = kept && (chosen || (mounts.includes(kept) && 2 * load(kept) >= load(busiest))) ? kept : busiest;
  settings.session = picked?.sessions[0];
  return [
    card(plural(cluster.clients.length, "client"), [search(settings, "Find a client"), choice(settings, "order", { bytes: "Bytes", requests: "Requests", name: "Name" })],
      rows.length ? traffic(rows.slice(0, ROWS_SHOWN), picked) : empty(cluster.clients.length ? "No client matches." : "No client is connected: mount the cluster with `shoal mount`."),
      rows.length > ROWS_SHOWN && h("small", `${count(rows.length - ROWS_SHOWN)} more: find them by name.`)),
    picked && card("What limits this mount", [h("span", name(picked.client)), cluster.clients.length > 1 && h("span.tag", "click a client to see another")],
      isMount(picked) ? asked(`profile?${settings.session}`, 2, profile, "Recording its requests…") : empty("This client is no mount, so it has no profile.")),
    card("Busiest jobs", "over all their machines", jobs(cluster.jobs)),
    card("Contended directories and files", "in the last five minutes", contended(cluster.contended)),
    card("Who holds whom up", "pairs with a wait in the last five minutes", holdups(cluster.holdups)),
  ];
}

function flows(rows, written) {
  const most = Math.max(2 ** 20, ...rows.flatMap((row) => [row.read_bytes_per_s, row.written_bytes_per_s]));
  const flow = (key, label, tone) => [label, (row) => [speed(row[key]), bar(share(row[key], most), label, tone)], "flow"];
  return [flow("read_bytes_per_s", "Read", "c0"), flow("written_bytes_per_s", written, "c1")];
}

function jobs(rows) {
  if (!rows.length) return empty("No program has used the cluster in the last five minutes.");
  return table([
    ["Job", (row) => [h("b", row.job), " ", row.user, " ", row.held_back && h("span.pill.warn", "held back")]],
    ...flows(rows, "Written"),
    ["Calls", (row) => rate(row.calls_per_s), "number"],
    ["Changes", (row) => rate(row.changes_per_s), "number"],
    ["Calls waiting", (row) => count(row.waiting), "number"],
    ["Machines", (row) => count(row.machines), "number"],
  ], rows);
}

function traffic(rows, picked) {
  return table([
    ["Client", (row) => [h("a", { href: `#clients/${row.sessions[0]}` }, name(row.client)),
      row.has_lost && [" ", h("span.pill.bad", "loss")], row.is_fenced && [" ", h("span.pill.bad", "fenced")],
      row.is_silent && [" ", h("span.pill.bad", { title: "It has stopped answering" }, "silent")]], "text"],
    ...flows(rows, "Written, with copies"),
    ["Metadata", (row) => rate(row.metadata_requests_per_s), "number"],
    ["Latency", (row) => millis(row.metadata_latency_ms), "number"],
    ["Data", (row) => rate(row.data_requests_per_s), "number"],
    ["Latency", (row) => millis(row.data_latency_ms), "number"],
    ["Open files", (row) => count(row.opens), "number"],
  ], rows, (row) => ({ class: "choosable", "aria-current": row === picked, onclick: () => location.assign(`#clients/${row.sessions[0]}`) }));
}

function profile(found) {
  const sources = Object.entries(SOURCES).map(([key, label], at) => ({ label, tone: `c${at}`, bytes: found.source_bytes[key] }));
  return h(".columns.three.profile",
    h(".verdict", { class: { none: "good", idle: "off" }[found.cause] ?? "warn" },
      h("b", found.finding), h("p", found.advice), found.command && h("code", found.command),
      h("small", `It was at work for ${percent(found.waited_percent)} of the last ${millis(found.passed_ms)}.`)),
    h("div", h("h3", "Where the bytes came from"),
      h(".bar.parts", sources.map(({ tone, bytes }) => bytes > 0 && h("i", { class: tone, style: { flex: bytes } }))),
      sources.map(({ label, tone, bytes }) => h(".spread", h("span.key", { class: tone }, label), h("span", size(bytes))))),
    h("div", h("h3", "Longest waits"), !found.files.length && h("small", "None."),
      found.files.slice(0, 6).map((file) => h(".spread",
        h("span.path", { title: file.path }, h("bdi", file.path ?? `inode ${file.ino}`)), h("span", millis(file.total_ms))))));
}

function contended(rows) {
  if (!rows.length) return empty("No lease was recalled for another client.");
  return table([
    ["Path", (row) => pathBy(row.ino), "text"],
    ["Recalls", (row) => count(row.recalls), "number"],
    ["Waits", (row) => count(row.waits), "number"],
    ["In all", (row) => millis(row.waited_ms), "number"],
  ], rows.slice(0, CONTENDED_SHOWN));
}

/** A pair that waits for one new file after another would ask the leader at each poll, so it keeps one for a while. */
const named = new Map();

function pathOf(row) {
  for (const [key, { until }] of named) if (until < Date.now()) named.delete(key);
  const key = JSON.stringify([row.holder, row.waiter, row.cause]);
  if (!named.has(key)) named.set(key, { ino: row.ino, until: Date.now() + 30_000 });
  return pathBy(named.get(key).ino);
}

function holdups(rows) {
  if (!rows.length) return empty("No client has waited for another.");
  return table([
    ["Holder", (row) => name(row.holder), "text"],
    ["Waiter", (row) => name(row.waiter), "text"],
    ["Waits for", (row) => [CAUSES[row.cause], row.ino > 0 && h("small", " ", pathOf(row), " "), row.is_waiting && h("span.pill.warn", "now")], "text"],
    ["Times", (row) => count(row.waits), "number"],
    ["In all", (row) => millis(row.total_ms), "number"],
  ], rows.slice(0, ROWS_SHOWN));
}
