// What several views are made of.

import { h } from "./dom.js";
import { clock, duration } from "./format.js";

export const redraw = () => dispatchEvent(new Event("redraw"));
export const card = (title, aside, ...body) => h("section.card", h(".heading", h("h2", title), h(".aside", aside)), body);
export const empty = (text) => h("p.empty", sentence(text));
export const fillTone = (percent) => (percent >= 95 ? "bad" : percent >= 85 ? "warn" : "");
export const healthTone = (word) => ({ healthy: "good", "at risk": "warn" })[word] ?? "bad";

/** The `options` that name the cluster and the filesystem of this page. */
export const subject = { options: "" };
export const advised = (command) => `\`${`${command} ${subject.options}`.trim()}\``;

const capital = (text) => text.replace(/^[a-z](?=[a-z]*(:? |$))/, (letter) => letter.toUpperCase());

/** A message of the program, whose commands stand between backticks. */
export const sentence = (text) => capital(text.replace(/^mds /, "metadata node ")).split("`").map((part, at) => (at % 2 ? h("code", part) : part));

/** The same, with a sentence for each part of "problem: cause: remedy". */
export const sentences = (text) => sentence(text).map((part) => (typeof part === "string" ? part.replace(/: ([a-z]+ )/g, (_, word) => `. ${capital(word)}`) : part));

export function bar(percent, label, tone = fillTone(percent), role = "meter") {
  const value = Math.min(100, percent);
  return h(".bar", { class: tone, role, "aria-label": label, "aria-valuenow": Math.round(value) },
    value > 0 && h("i", { style: { width: `${value}%` } }));
}

/** Each column is [title, cell of a row, class]. */
export function table(columns, rows, attributesOf = () => ({})) {
  return h(".scroll", h("table",
    h("thead", h("tr", columns.map(([title, , kind]) => h("th", { class: kind, scope: "col" }, title)))),
    h("tbody", rows.map((row) => h("tr", attributesOf(row), columns.map(([, cell, kind]) => h("td", { class: kind }, cell(row))))))));
}

/** Buttons that set `settings[key]` to one of the keys of `labels`. */
export function choice(settings, key, labels) {
  const choose = (value) => () => {
    settings[key] = value;
    redraw();
  };
  return h(".choice", { role: "group" }, Object.entries(labels).map(([value, label]) =>
    h("button", { "aria-pressed": settings[key] === value, onclick: choose(value) }, label)));
}

export function search(settings, label) {
  const oninput = (event) => {
    settings.filter = event.target.value.toLowerCase();
    redraw();
  };
  return h("input", { type: "search", placeholder: label, "aria-label": label, value: settings.filter, oninput });
}

const answers = new Map();

/**
 * Draws `show(answer)` of a question to the server, which is repeated after `seconds` while a view draws it.
 * The last answer outlasts a failure, and its time stands below it, unless `otherwise` stands in for a missing one.
 */
export function asked(question, seconds, show, waiting = "Loading…", otherwise = null) {
  if (!answers.has(question)) answers.set(question, { isDue: true });
  const known = answers.get(question);
  if (known.isDue && !document.hidden) {
    known.isDue = false;
    fetch(`api/${question}`)
      .then((response) => response.json())
      .catch(() => ({ error: "`shoal ui` gave no answer" }))
      .then((answer) => {
        known.error = answer.error;
        if (!known.error) Object.assign(known, { answer, at: Date.now() / 1000 });
        setTimeout(() => {
          known.isDue = true;
          redraw();
        }, 1000 * (known.error ? 5 : seconds));
        redraw();
      });
  }
  if (otherwise) return known.answer ? show(known.answer) : otherwise;
  if (!known.answer) return known.error ? h("p.empty.failed", sentence(known.error)) : empty(waiting);
  const age = `As of ${clock(known.at)}, ${duration(Date.now() / 1000 - known.at)} ago`;
  return [show(known.answer), h("small.age", known.error ? [`${age}. `, h("span.failed", sentence(known.error))] : `${age}; renewed every ${duration(seconds)}`)];
}

/** The path of an inode, as `show(text, answer)` draws it. */
export const pathBy = (ino, show = (text) => text) => asked(`path?${ino}`, 300, (found) => show(h("bdi", found.path ?? `inode ${ino}`), found), "", `inode ${ino}`);
