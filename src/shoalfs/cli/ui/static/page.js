// Polls the server, and draws the view that the address names after its #.

import { clients } from "./clients.js";
import { h, render } from "./dom.js";
import { clock, duration } from "./format.js";
import { machines } from "./machines.js";
import { overview } from "./overview.js";
import { advised, healthTone, sentence, subject } from "./parts.js";
import { drawPlots } from "./plots.js";
import { space } from "./space.js";

const VIEWS = new Map(Object.entries({ overview, machines, clients, space }));
const find = (selector) => document.querySelector(selector);
const SILENT_MS = 5000; // after which a server that has not begun to answer counts as hanging
const WORDS = ["healthy", "at risk", "degraded", "broken", "no answer"]; // the worst last
const rank = (word) => WORDS.indexOf(word);
const root = document.documentElement;
const [, secret, , further] = location.pathname.split("/");

let state = null;
let version = "none";
let heard = Date.now() / 1000;
let serverTrouble = "";
let isMissing = false; // the address names a filesystem that the cluster does not have
let filesystems = ""; // "NAME=HEALTH,...", if the cluster has several
let drawn = null; // the trouble or the state that the page shows

/** When the cluster last answered. A `shoal ui` that was restarted in an outage does not know that, but this tab does. */
function lastAnswer() {
  const key = `answered ${location.pathname}`;
  if (state.cluster || !sessionStorage[key]) sessionStorage[key] = state.answered_s;
  return Number(sessionStorage[key]);
}

function outage() {
  const banner = (title, ...more) => h(".hero.bad", h("h1", title), more.map((line) => h("p", sentence(line))),
    state?.cluster && h("p.quiet", "Below is its last known state."));
  const silent = (who, since, now) => `${who} has not answered since ${clock(since)} (${duration(now - since)})`;
  if (serverTrouble) return banner(silent("The server of this page", heard, Date.now() / 1000), serverTrouble);
  if (isMissing) return banner(`The cluster has no filesystem ${further}`, "`shoal filesystem list` shows those that it has");
  if (!state) return null;
  const since = lastAnswer();
  const who = state.filesystem ? `Filesystem ${state.filesystem.name}` : "The cluster";
  const unseen = state.cluster ? [] : ["this page has not watched all the time: the outage may be older, or newer"];
  return state.trouble && banner(silent(who, since, state.now_s), ...unseen, state.trouble, `next: ${advised("shoal raft status")}`);
}

/** Each filesystem, if there are several. Without the server their health is unknown. */
function allFilesystems() {
  return filesystems.split(",").filter(Boolean).map((one, at) => {
    const [name, word] = one.split("=");
    const href = `/${secret}/${at ? `fs/${name}/` : ""}${location.hash.split("/")[0]}`;
    return { name, href, word: serverTrouble ? "unknown" : word, isShown: further ? name === further : !at };
  });
}

const filesystemLink = ({ name, href, word, isShown }) =>
  h("a.pill", { href, class: WORDS.includes(word) ? healthTone(word) : "off", "aria-current": isShown && "page" }, `${name}: ${word}`);

const otherTrouble = ({ name, href, word }) =>
  h(".hero.bad", h("h1", h("a", { href }, `Filesystem ${name} ${word === "no answer" ? "does not answer" : `is ${word}`}`)));

function draw() {
  const [asked, ...rest] = location.hash.slice(1).split("/");
  const name = VIEWS.has(asked) ? asked : "overview";
  for (const link of find("nav").children) link.setAttribute("aria-current", link.hash === `#${name}` && "page");
  subject.options = state?.options ?? "";
  const banner = outage();
  const own = banner ? "no answer" : (state?.cluster.health.word ?? "connecting");
  const all = allFilesystems();
  const worse = all.filter((one) => !one.isShown && rank(one.word) > Math.max(0, rank(own))).sort((a, b) => rank(b.word) - rank(a.word));
  const word = worse[0]?.word ?? own;
  const worst = worse[0]?.name ?? state?.filesystem?.name;
  const summary = worst && !serverTrouble ? `${word} (${worst})` : word;
  drawn = serverTrouble || state;
  document.title = `${summary} · shoalfs`;
  if (document.hidden) return;
  find("header").className = word === "connecting" ? "" : healthTone(word);
  render(find("#health"), summary);
  render(find("#filesystems"), all.map(filesystemLink));
  render(find("#outage"), banner, worse.filter((one) => rank(one.word) > rank("at risk")).map(otherTrouble));
  find("main").classList.toggle("stale", Boolean(banner));
  if (!state?.cluster) return;
  render(find("main"), h(".stack", { id: `view-${name}` }, VIEWS.get(name)(state, rest)));
  const about = state.filesystem ? `Filesystem ${state.filesystem.name} of the cluster ${state.filesystem.cluster}` : `Cluster ${state.cluster.cluster_id}`;
  render(find("footer"), `${about} · status as of ${clock(state.answered_s)}, every ${duration(state.interval_s)}`);
  drawPlots(state.history);
}

async function poll() {
  const silence = setTimeout(() => {
    serverTrouble ||= "it is slow or hangs: check `shoal ui`, and your tunnel if you use one";
    draw();
  }, SILENT_MS);
  try {
    const response = await fetch(`api/state?${version}`, { signal: AbortSignal.timeout(30_000) }).finally(() => clearTimeout(silence));
    const all = response.headers.get("Filesystems") ?? "";
    isMissing = response.status === 404 && Boolean(all);
    serverTrouble = response.ok || isMissing ? "" : await response.text();
    if (response.ok) {
      state = (await response.json()) ?? state;
      version = response.headers.get("Version");
    }
    if (!serverTrouble) {
      heard = Date.now() / 1000;
      if (all !== filesystems) [filesystems, drawn] = [all, undefined];
    }
  } catch {
    serverTrouble = "start it again with `shoal ui` or `shoal up`, and check your tunnel if you use one";
  }
  setTimeout(poll, document.hidden ? 10_000 : 1000);
  if (serverTrouble || drawn !== state) draw();
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
function applyTheme() {
  root.dataset.theme = sessionStorage.theme ?? (prefersDark.matches ? "dark" : "light");
  draw();
}
prefersDark.onchange = applyTheme;
find("#theme").onclick = () => {
  sessionStorage.theme = root.dataset.theme === "dark" ? "light" : "dark";
  applyTheme();
};

addEventListener("keydown", (event) => {
  if (event.target.localName === "input" || event.ctrlKey || event.altKey || event.metaKey) return;
  if (event.key === "Escape") find(".sheet .aside a")?.click();
  const link = find("nav").children[event.key - 1];
  link?.focus();
  link?.click();
});
for (const event of ["hashchange", "resize", "redraw", "visibilitychange"]) addEventListener(event, draw);
applyTheme();
poll();
