// Polls the server, and draws the view that the address names after its #.

import { clients } from "./clients.js";
import { h, render } from "./dom.js";
import { clock, duration } from "./format.js";
import { machines } from "./machines.js";
import { overview } from "./overview.js";
import { healthTone, sentence } from "./parts.js";
import { drawPlots } from "./plots.js";
import { space } from "./space.js";

const VIEWS = new Map(Object.entries({ overview, machines, clients, space }));
const find = (selector) => document.querySelector(selector);
const SILENT_MS = 5000; // after which a server that has not begun to answer counts as hanging
const root = document.documentElement;

let state = null;
let version = "none";
let heard = Date.now() / 1000;
let serverTrouble = "";
let filesystems = ""; // "NAME=HEALTH,...", if the cluster has several
let drawn = null; // the trouble or the state that the page shows

function outage() {
  const banner = (who, since, now, ...more) => h(".hero.bad",
    h("h1", `${who} has not answered since ${clock(since)} (${duration(now - since)})`),
    more.map((line) => h("p", sentence(line))),
    state?.cluster && h("p.quiet", "Below is its last known state."));
  if (serverTrouble) return banner("The server of this page", heard, Date.now() / 1000, serverTrouble);
  const unseen = state?.cluster ? [] : ["that is when this page first asked: the outage may be older"];
  return state?.trouble && banner("The cluster", state.answered_s, state.now_s, ...unseen, state.trouble, "next: `shoal raft status`");
}

function filesystemLinks() {
  const [, secret, , shown] = location.pathname.split("/");
  return filesystems.split(",").filter(Boolean).map((one, at) => {
    const [name, word] = one.split("=");
    const href = `/${secret}/${at ? `fs/${name}/` : ""}${location.hash.split("/")[0]}`;
    const isShown = shown ? name === shown : !at;
    return h("a.pill", { href, class: healthTone(word), "aria-current": isShown && "page" }, `${name}: ${word}`);
  });
}

function draw() {
  const [asked, ...rest] = location.hash.slice(1).split("/");
  const name = VIEWS.has(asked) ? asked : "overview";
  for (const link of find("nav").children) link.setAttribute("aria-current", link.hash === `#${name}` && "page");
  const banner = outage();
  const word = banner ? "no answer" : (state?.cluster.health.word ?? "connecting");
  drawn = serverTrouble || state;
  document.title = `${word} · shoalfs`;
  if (document.hidden) return;
  find("header").className = word === "connecting" ? "" : healthTone(word);
  render(find("#health"), word);
  render(find("#filesystems"), filesystemLinks());
  render(find("#outage"), banner);
  find("main").classList.toggle("stale", Boolean(banner));
  if (!state?.cluster) return;
  render(find("main"), h(".stack", { id: `view-${name}` }, VIEWS.get(name)(state, rest)));
  render(find("footer"), `Cluster ${state.cluster.cluster_id} · status as of ${clock(state.answered_s)}, every ${duration(state.interval_s)}`);
  drawPlots(state.history);
}

async function poll() {
  const silence = setTimeout(() => {
    serverTrouble ||= "it is slow or hangs: check `shoal ui`, and your tunnel if you use one";
    draw();
  }, SILENT_MS);
  try {
    const response = await fetch(`api/state?${version}`, { signal: AbortSignal.timeout(30_000) }).finally(() => clearTimeout(silence));
    serverTrouble = response.ok ? "" : await response.text();
    if (response.ok) {
      state = (await response.json()) ?? state;
      version = response.headers.get("Version");
      heard = Date.now() / 1000;
      const all = response.headers.get("Filesystems") ?? "";
      if (all !== filesystems) [filesystems, drawn] = [all, null];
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
