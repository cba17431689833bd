// Directories as a treemap and a table, data sets, snapshots, users and groups, and tiers.

import { h } from "./dom.js";
import { count, duration, moment, percent, plural, share, size, sum } from "./format.js";
import { advised, asked, bar, card, choice, empty, fillTone, pathBy, sentence, table } from "./parts.js";
import { treemap } from "./treemap.js";

const REFRESH_S = 30;
const LABEL_PIXELS = 30;
const COLOURS = 6;
const settings = { owners: "users" };

export function space({ cluster, now_s }, parts) {
  const keys = parts.filter(Boolean);
  const link = (...more) => ["#space", ...keys, ...more].join("/");
  const pools = new Map(cluster.pools.map((pool) => [pool.id, pool]));
  return [
    h("section.card", asked(`directory?/${keys.join("/")}`, REFRESH_S, (directory) => directory.refusal ? [
      h(".heading", crumbs(directory.path, keys)),
      h("p.empty.failed", `${directory.path} ${directory.refusal}. `, h("a", { href: ["#space", ...keys.slice(0, -1)].join("/") }, h("b", "Go up"))),
    ] : [
      h(".heading", crumbs(directory.path, keys), h(".aside", totals(directory), directory.quota && [quota(directory.quota), terms(directory.quota)], policy(directory))),
      directory.size_bytes > 0 && map(directory, link),
      directory.entries.length ? entries(directory, link, pools) : empty("This directory is empty."),
      (!directory.is_complete || directory.listed > directory.entries.length) &&
        h("small", `The largest of its ${directory.is_complete ? "" : "first "}${count(directory.listed)} entries. The sums include all.`,
          10 * directory.unread_bytes > directory.size_bytes &&
            [" ", sentence(`the others have ${size(directory.unread_bytes)}: in this directory on a mount, \`ls -lhS | head\` lists the largest.`)]),
    ])),
    card("Quotas of directories", "the fullest, at any depth", asked("quotas", REFRESH_S, directoryQuotas)),
    card("Who has the space", ["without copies", choice(settings, "owners", { users: "Users", groups: "Groups" })], asked(settings.owners, REFRESH_S, owners)),
    card("Data sets", "versions share what they have in common", asked("datasets", 2 * REFRESH_S, (found) => datasets(found, now_s))),
    h(".columns",
      card("Snapshots", cluster.parts.snapshots, asked("snapshots", 2 * REFRESH_S, (found) => snapshots(found, now_s))),
      card("Snapshot schedules", null, asked("snapshots", 2 * REFRESH_S, (found) => schedules(found, now_s)))),
    card("Tiers", "with all copies", cluster.tiers.length ? cluster.tiers.map(tier) : empty("No disks yet.")),
  ];
}

const totals = (entry) => `${size(entry.size_bytes)} in ${plural(entry.files, "file")}`;
const policy = (entry) => entry.policy && h("span.tag", `to ${entry.policy.pool} after ${duration(entry.policy.after_s)}`);

function crumbs(path, keys) {
  const names = ["All files", ...path.split("/").filter(Boolean)];
  return h("h2.crumbs", names.map((name, at) => h("a", { href: ["#space", ...keys.slice(0, at)].join("/") }, name)));
}

/** The entries with a visible share, and one tile for the rest: `tile(entry, style, width, height, index)` of each. */
function tiles(directory, width, height, tile) {
  const shown = directory.entries.filter((entry) => (entry.size_bytes / directory.size_bytes) * width * height > 300);
  const rest = directory.size_bytes - sum(shown, "size_bytes");
  if (rest > directory.size_bytes / 500) shown.push({ name: "other", isRest: true, size_bytes: rest, files: directory.files - sum(shown, "files") });
  return treemap(shown.map((entry) => entry.size_bytes), width, height).map(([x, y, wide, high], at) => {
    const style = { left: `${share(x, width)}%`, top: `${share(y, height)}%`, width: `${share(wide, width)}%`, height: `${share(high, height)}%` };
    return tile(shown[at], style, wide, high, at);
  });
}

function map(directory, link) {
  const label = (entry, href, wide, high) => h("a", { href, tabindex: -1, title: `${entry.name}: ${totals(entry)}` },
    wide > 56 && high > 26 && [h("b", entry.name), (wide > 150 || high > 46) && h("small", size(entry.size_bytes)), wide > 300 && entry.quota && quota(entry.quota)]);
  const inner = (outer) => (entry, style, wide, high) =>
    h(".tile", { style }, label(entry, entry.is_dir ? link(outer.key, entry.key) : link(outer.key), wide, high));
  const outer = (entry, style, wide, high, at) => h(".tile", { style, class: entry.isRest ? "off" : `c${entry.is_dir ? at % COLOURS : 0}` },
    label(entry, entry.is_dir ? link(entry.key) : null, wide, high),
    entry.entries && wide > 150 && high > 80 && h(".inside", tiles(entry, wide, high - LABEL_PIXELS, inner(entry))));
  return h(".treemap", { "aria-hidden": true }, tiles(directory, document.querySelector("main").clientWidth - 60, 380, outer));
}

function entries(directory, link, pools) {
  return h(".entries", table([
    ["Name", (entry) => (entry.is_dir ? h("a", { href: link(entry.key) }, h("b", entry.name), "/") : [entry.name, entry.counts_elsewhere && h("span.tag", "hard link, counted under another name")]), "text"],
    ["Size", (entry) => size(entry.size_bytes), "number"],
    ["Share", (entry) => bar(share(entry.size_bytes, directory.size_bytes), entry.name, `c${entry.is_dir ? directory.entries.indexOf(entry) % COLOURS : 0}`), "wide"],
    ["Files", (entry) => count(entry.files), "number"],
    ["Quota", (entry) => (entry.quota ? [quota(entry.quota), terms(entry.quota)] : "–")],
    ["Pool of new data", (entry) => [pools.get(entry.pool)?.name, pools.get(entry.pool)?.media && h("span.tag", pools.get(entry.pool).media), policy(entry)]],
  ], directory.entries));
}

/** Each limit of a quota, the nearest first. */
function limits(row) {
  const files = (n) => plural(n, "file");
  return [
    [row.used_bytes, row.limit_bytes, size], [row.used_files, row.limit_files, files],
    [row.used_bytes, row.soft_limit_bytes, size, true], [row.used_files, row.soft_limit_files, files, true],
  ].filter(([, most]) => most != null)
    .map(([taken, most, format, isSoft]) => ({ used: most ? share(taken, most) : 100, text: format(most), isSoft }))
    .sort((a, b) => b.used - a.used);
}

/** The limit that explains the quota's state. */
const decisive = (row) => limits(row).find((limit) => row.state !== "full" || !limit.isSoft);

function quota(row) {
  const limit = decisive(row);
  if (!limit) return null;
  const tone = { full: "bad", expired: "bad", grace: "warn" }[row.state] ?? (fillTone(limit.used) || "good");
  return h("span.pill", { class: tone }, `${percent(limit.used)} of ${limit.text}`, row.state !== "ok" && `, ${row.state}`);
}

const grace = (row) => row.grace_ends_ns != null && row.state !== "full" &&
  h("span.tag", `grace ${row.state === "grace" ? "ends" : "ended"} ${moment(row.grace_ends_ns / 1e9)}`);

/** What the pill leaves out: all limits if there are several or a soft one, and the end of a grace period. */
function terms(row) {
  const all = limits(row);
  return [(all.length > 1 || all[0]?.isSoft) && all.map((limit) => h("span.tag", `${limit.isSoft ? "soft" : "hard"} ${limit.text}`)), grace(row)];
}

function directoryQuotas({ rows, count: all, is_complete }) {
  if (!rows.length && is_complete) return empty("None: `shoal quota set DIR --size 1TiB` sets one.");
  const columns = [
    ["Directory", (row) => pathBy(row.id, (text, { key }) => (key == null ? text : h("a", { href: `#space/${key}` }, h("b", text)))), "text"],
    ["Size", (row) => size(row.used_bytes), "number"],
    ["Files", (row) => count(row.used_files), "number"],
    ["Quota", (row) => [quota(row), terms(row)]],
  ];
  return [table(columns, rows), (all > rows.length || !is_complete) && empty(`${advised("shoal quota list")} has the others.`)];
}

function datasets({ rows, is_complete }, now) {
  if (!rows.length && is_complete) return empty("None: `shoal dataset create NAME:TAG DIR` freezes a directory.");
  const columns = [
    ["Name and tags", (row) => [h("b", row.name), row.tags.map((tag) => h("span.tag", tag))]],
    ["Version", (row) => h("code", `${row.name}@${row.digest}`)],
    ["Image", (row) => size(row.size_bytes), "number"],
    ["Created", (row) => `${duration(now - row.created_ns / 1e9)} ago`, "number"],
  ];
  return [h(".entries", table(columns, rows)), !is_complete && empty(`${advised("shoal dataset list")} has the others.`)];
}

function snapshots({ rows, count: all }, now) {
  if (!rows.length) return empty("None: `shoal snapshot create DIR NAME` takes one.");
  const columns = [
    ["Name", (row) => [h("b", row.name), row.for_backup && h("span.tag", "for a backup")], "text"],
    ["Directory", (row) => row.directory, "text"],
    ["Taken", (row) => `${duration(Math.max(0, now - row.taken_ns / 1e9))} ago`, "number"],
    ["Keeps, one copy", (row) => size(row.kept_bytes), "number"],
  ];
  return [h(".entries", table(columns, rows)), all > rows.length && empty(`${advised("shoal snapshot list")} has the older ones.`)];
}

function schedules({ schedules: rows, schedule_count: all }, now) {
  if (!rows.length) return empty("None: `shoal snapshot schedule set DIR --daily 14` adds one.");
  const columns = [
    ["Directory", (row) => h("b", { title: row.name }, row.directory), "text"],
    ["Every", (row) => duration(row.period_s), "number"],
    ["Keeps", (row) => count(row.keep), "number"],
    ["Next", (row) => (row.is_missed ? [h("span.pill.bad", "missed"), " ", row.failure] : `in ${duration(Math.max(0, row.due_ns / 1e9 - now))}`), "text"],
  ];
  return [h(".entries", table(columns, rows)), all > rows.length && empty(`${advised("shoal snapshot schedule list")} has the others.`)];
}

function owners({ rows, count: all, is_complete }) {
  if (!rows.length) return empty("Nobody has files yet.");
  const limit = (hard, soft, format) => [hard == null ? soft == null && "–" : format(hard), soft != null && h("span.tag", `soft ${format(soft)}`)];
  const columns = [
    ["Name", (row) => h("b", row.name), "text"],
    ["Size", (row) => size(row.used_bytes), "number"],
    ["Share", (row) => bar(share(row.used_bytes, sum(rows, "used_bytes")), row.name, "c0"), "wide"],
    ["Limit", (row) => limit(row.limit_bytes, row.soft_limit_bytes, size), "number"],
    ["Files", (row) => count(row.used_files), "number"],
    ["File limit", (row) => limit(row.limit_files, row.soft_limit_files, count), "number"],
    ["Quota", (row) => [quota(row) || "–", grace(row), row.is_default && h("span.tag", "default")]],
  ];
  return [h(".entries", table(columns, rows)), (all > rows.length || !is_complete) &&
    empty(`Those at a limit, and the largest of ${is_complete ? "" : "the first "}${count(all)}: ${advised(`shoal quota list --${settings.owners}`)} has the others.`)];
}

const tier = (one) => h(".gauge",
  h(".spread", h("span", h("b", one.media), h("span.tag", plural(one.targets, "target"))), h("span", `${size(one.used_bytes)} of ${size(one.capacity_bytes)}`)),
  bar(share(one.used_bytes, one.capacity_bytes), one.media));
