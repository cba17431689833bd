// Health, load, capacity and background work.

import { h } from "./dom.js";
import { count, duration, percent, plural, share, size, sum } from "./format.js";
import { bar, card, empty, healthTone, sentence, sentences } from "./parts.js";
import { plotCards } from "./plots.js";

const TASKS_SHOWN = 5;

export function overview({ cluster, filesystem, history, answered_s }) {
  const more = cluster.tasks.length - TASKS_SHOWN;
  return [
    health(cluster.health, filesystem),
    figures(cluster, answered_s),
    cluster.mirrors.length > 0 && card("Mirrors", "between this cluster and other sites", cluster.mirrors.map(mirror)),
    h(".columns.three", plotCards(history)),
    h(".columns",
      card("Capacity", "of each pool's disks, with all copies", cluster.pools.map(pool), metadata(cluster.metadata)),
      card("Repairs, drains and moves", more > 0 && `and ${more} more`,
        cluster.tasks.length ? cluster.tasks.slice(0, TASKS_SHOWN).map(task) : empty("Nothing is being copied."))),
  ];
}

function health({ word, meaning, lines, unfolded, losses, command, place }, filesystem) {
  const more = lines.slice(unfolded);
  return h("section.hero", { class: healthTone(word) },
    h("h1", filesystem ? `Filesystem ${filesystem.name} is ${word}` : sentence(word)),
    lines.slice(0, unfolded).map((line, at) => h("p", !at && meaning && [sentence(meaning), ". "], sentences(line), ".")),
    command && h("p", place ? `Next, ${place}: ` : "Next: ", h("code", command)),
    losses.map((line) => h("p", h("span.pill.bad", "loss"), " ", sentence(line), ".")),
    more.length > 0 && h("details", h("summary", `${more.length} more`), h("ul", more.map((line) => h("li", sentences(line))))));
}

function figures(cluster, now) {
  const figure = (label, value, detail, tone) => h("div", { class: tone }, h("span", label), h("b", value), h("small", detail));
  const disks = cluster.disks.filter((disk) => disk.state !== "out");
  const down = disks.filter((disk) => disk.state === "down").length;
  const heard = cluster.clients.filter((client) => !client.is_silent);
  const silent = cluster.clients.length - heard.length;
  const newest = Math.max(0, ...cluster.backups.map((backup) => backup.newest_ns / 1e9));
  const fails = cluster.backups.some((backup) => backup.failure);
  const isUnknown = !newest && cluster.members.some((member) => !member.up);
  const backups = fails ? "dumps fail" : isUnknown ? "a metadata node is down" : cluster.backups.length ? "without the data of large files" : "set mds.backup_dir";
  const { snapshots, off_site_backups: offSite } = cluster;
  const oldest = Math.min(...offSite.map((one) => one.snapshot_ns / 1e9));
  return h("section.card.figures",
    figure("Disk space used", size(sum(cluster.tiers, "used_bytes")), `of ${size(sum(cluster.tiers, "capacity_bytes"))}, ${cluster.share_percent < 100 ? `its share of ${percent(cluster.share_percent)} of the disks` : "with all else on those disks"}`),
    figure("Files and directories", count(cluster.inodes - 1), `${count(cluster.trashed)} in the trash${cluster.trashed ? `; ${cluster.parts.trash}` : ""}`),
    figure("Disks up", `${count(disks.length - down)} of ${count(disks.length)}`, `on ${plural(new Set(disks.map((disk) => disk.node)).size, "server")}`, down && "bad"),
    figure("Clients", count(cluster.clients.length), [plural(sum(heard, "opens"), "open file"), silent > 0 && `; ${count(silent)} silent`]),
    figure("Snapshots", count(snapshots.count), snapshots.missed_schedules ? "a schedule is missed" : `${cluster.parts.snapshots}${snapshots.count ? `; the last ${duration(Math.max(0, now - snapshots.newest_ns / 1e9))} ago` : ""}`, snapshots.missed_schedules && "bad"),
    figure("Last off-site backup", offSite.length ? `${duration(Math.max(0, now - oldest))} ago` : "none", offSite.length ? `of ${offSite.map((one) => one.directory).join(", ")}` : "see shoal backup", offSite.some((one) => one.overdue) && "bad"),
    figure("Last metadata backup", newest ? `${duration(now - newest)} ago` : isUnknown ? "unknown" : "none", backups, fails ? "bad" : !newest && "warn"));
}

const mirror = ({ line, is_late }) => h("p", is_late && [h("span.pill.bad", "late"), " "], sentence(line));

const gauge = (title, value, meter, detail) => h(".gauge", h(".spread", h("span", title), h("span", value)), meter, h("small", detail));

const PARTS = { files: "Files", trash: "trash", snapshots: "snapshots", removed_open: "removed but open", garbage: "garbage", other: "other data" };

const parts = (space) => h("div", space ? Object.entries(PARTS).map(([key, title]) => `${title} ${size(space[`${key}_bytes`])}`).join(", ")
  : "Counting what uses it…");

function pool(one) {
  let forecast = one.growth_bytes_per_s == null ? "Measuring its growth…" : "Not growing";
  if (one.full_in_s != null) {
    const when = one.full_in_s > 3e8 ? "more than 9 years" : duration(one.full_in_s);
    forecast = `Full in ${when} at ${size(3600 * one.growth_bytes_per_s)} an hour`;
  }
  return gauge([h("b", one.name), h("span.tag", one.replicas === 1 ? "one copy" : one.redundancy), one.media && h("span.tag", one.media)],
    `${size(one.used_bytes)} of ${size(one.capacity_bytes)}`, bar(share(one.used_bytes, one.capacity_bytes), one.name), [parts(one.space), forecast]);
}

function metadata({ used_bytes, bytes_max, disk_free_bytes }) {
  return gauge(h("b", "Metadata"), `${size(used_bytes)} of ${size(bytes_max)}`, bar(share(used_bytes, bytes_max), "Metadata"),
    `${size(disk_free_bytes)} free on the leader's disk`);
}

const task = (one) => gauge(h("b", one.title), percent(one.percent), bar(one.percent, one.title, "", "progressbar"), sentence(one.detail));
