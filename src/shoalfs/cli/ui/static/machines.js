// Metadata nodes, and chunkservers by rack: a row for each server, a cell for each disk.

import { h } from "./dom.js";
import { byName, count, millis, percent, plural, rate, share, size, speed, sum } from "./format.js";
import { bar, card, choice, empty, fillTone, search, table } from "./parts.js";

const TABLE_DISKS_MAX = 48; // a cluster of this size is shown in full
const TONES = { up: "good", down: "bad", out: "off", draining: "warn", syncing: "warn" };
const settings = { filter: "", shade: "fill", only: "all" };

const fill = (disk) => share(disk.used_bytes, disk.capacity_bytes);
const errors = (disk) => disk.failed || (disk.damaged ? plural(disk.damaged, "damaged chunk") : "");
const tone = (disk) => (errors(disk) ? "bad" : disk.state === "up" ? fillTone(fill(disk)) : TONES[disk.state]);
const pill = (kind, word, title) => h("span.pill", { class: kind, title }, word);
const LOAD = [
  ["CPU", (row) => percent(row.cpu_percent), "number"],
  ["Memory", (row) => size(row.memory_bytes), "number"],
  ["Requests", (row) => rate(row.requests_per_s), "number"],
  ["Latency", (row) => millis(row.latency_ms), "number"],
  ["Errors", (row) => h("span", { class: row.errors_per_s > 0 && "failed" }, rate(row.errors_per_s)), "number"],
];

export function machines({ cluster }, [chosen]) {
  const load = new Map(cluster.servers.filter((row) => row.role !== "mds").map((row) => [row.name, row]));
  const all = grouped(cluster.disks, "node").map(([name, disks]) => ({ ...load.get(name), name, disks, rack: disks[0].rack }));
  const shown = all.filter((server) => `${server.rack} ${server.name}`.toLowerCase().includes(settings.filter))
    .filter((server) => settings.only === "all" || server.answers === false || server.errors_per_s || server.disks.some(tone));
  const picked = all.find((server) => encodeURIComponent(server.name) === chosen);
  const busiest = Math.max(10, ...cluster.disks.map((disk) => disk.requests_per_s));
  const shade = settings.shade === "fill" ? fill : (disk) => share(disk.requests_per_s, busiest);
  const disks = shown.flatMap((server) => server.disks);
  const controls = [search(settings, "Find a rack or server"), choice(settings, "only", { all: "All", trouble: "In trouble" }), choice(settings, "shade", { fill: "Fill", load: "Load" })];
  return [
    nodes(cluster),
    card(`${plural(all.length, "chunkserver")}, ${plural(cluster.disks.length, "disk")}`, controls,
      shown.length ? h(".racks", grouped(shown, "rack").map(([name, servers]) => rack(name, servers, shade, picked)))
        : empty(all.length ? "No server matches." : "No chunkserver has registered: add one with `shoal cluster join`."),
      h(".legend", h("span.key.ramp", settings.shade === "fill" ? "empty to full" : `idle to ${rate(busiest)}`),
        h("span.key.warn", "draining, syncing or nearly full"), h("span.key.bad", "down, damaged or full"), h("span.key.off", "out"))),
    picked ? h(".sheet", card(picked.name, h("a", { href: "#machines" }, "Close"), serverTable([picked]), diskTable(picked.disks)))
      : disks.length > 0 && disks.length <= TABLE_DISKS_MAX && [card("Servers", null, serverTable(shown)), card("Disks", null, diskTable(disks))],
  ];
}

function grouped(rows, key) {
  const groups = new Map(rows.map((row) => [row[key], []]));
  for (const row of rows) groups.get(row[key]).push(row);
  return [...groups].sort(([a], [b]) => byName(a, b));
}

function nodes({ members, servers, leader }) {
  const rows = members.map((member) => ({ ...member, ...servers.find((row) => row.role === "mds" && row.address === member.address) }));
  return card("Metadata nodes", null, table([
    ["Node", (row) => h("b", row.name)],
    ["State", (row) => (row.up ? pill(row.node === leader ? "good" : "off", row.node === leader ? "leader" : "follower") : pill("bad", "down"))],
    ["Machine", (row) => row.machine || (row.address.startsWith("unix:") ? "this machine" : row.address)],
    ...LOAD,
  ], rows));
}

function rack(name, servers, shade, picked) {
  const disks = servers.flatMap((server) => server.disks);
  const cell = (disk) => h("i.disk", {
    class: tone(disk),
    style: { "--shade": `${Math.round(16 + 0.84 * shade(disk))}%` },
    title: `target ${disk.id}: ${disk.state}, ${percent(fill(disk))} full, ${rate(disk.requests_per_s)} ${errors(disk)}`,
  });
  const figure = (own) => (settings.shade === "fill" ? percent(share(sum(own, "used_bytes"), sum(own, "capacity_bytes"))) : rate(sum(own, "requests_per_s")));
  return h(".rack",
    h(".spread", h("h3", name || "No rack"), h("small", `${size(sum(disks, "used_bytes"))} of ${size(sum(disks, "capacity_bytes"))}`)),
    servers.map((server) => h("a.server", { href: server === picked ? "#machines" : `#machines/${encodeURIComponent(server.name)}`, "aria-current": server === picked },
      h("span", { title: server.name }, server.name), h("span.disks", server.disks.map(cell)),
      server.disks.every((disk) => disk.state === "down") ? h("small.failed", "down") : h("small", figure(server.disks)))));
}

const serverTable = (servers) => table([
  ["Server", (row) => h("b", row.name)],
  ["State", (row) => (row.answers ? pill("good", "up") : row.address ? pill("bad", "no answer", row.trouble) : pill("off", "out"))],
  ["In", (row) => speed(row.received_bytes_per_s), "number"],
  ["Out", (row) => speed(row.sent_bytes_per_s), "number"],
  ...LOAD,
], servers);

const diskTable = (disks) => table([
  ["Target", (disk) => [h("b", disk.id), disk.media && h("span.tag", disk.media)]],
  ["Server", (disk) => disk.node],
  ["State", (disk) => pill(TONES[disk.state], disk.state)],
  ["Fill", (disk) => bar(fill(disk), `Target ${disk.id}`), "wide"],
  ["Used", (disk) => `${size(disk.used_bytes)} of ${size(disk.capacity_bytes)}`, "number"],
  ["Chunks", (disk) => count(disk.chunks), "number"],
  ["Requests", (disk) => rate(disk.requests_per_s), "number"],
  ["Errors", (disk) => (errors(disk) ? h("span.failed", errors(disk)) : "none"), "text"],
], disks);
