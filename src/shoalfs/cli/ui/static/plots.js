// The plots of the last hour. Their legends show the newest values, or those under the pointer.

import { h } from "./dom.js";
import { clock, count, millis, rate, size, speed } from "./format.js";
import { card, redraw } from "./parts.js";

const HEIGHT = 150;
const POINTS_MAX = 200; // more are drawn as means
const COLOURS = ["--c0", "--c1"];
const BINARY = Array.from({ length: 50 }, (_, power) => 2 ** power);
const PLOTS = [
  { title: "Throughput", format: speed, tick: size, least: 2 ** 20, steps: BINARY, series: { read_bytes_per_s: "read", written_bytes_per_s: "written" } },
  { title: "Operations", format: rate, tick: count, least: 10, series: { metadata_per_s: "metadata", data_per_s: "data" } },
  { title: "Latency", format: millis, tick: millis, least: 1, series: { metadata_ms: "metadata", data_ms: "data" } },
];
const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

export function plotCards(history) {
  const span = history.at_s.at(-1) - history.at_s[0];
  return PLOTS.map((plot) => {
    const pointed = plot.at != null && plot.chart.data.map((column) => column[plot.at]);
    return card(plot.title, pointed ? clock(pointed[0]) : span > 3500 ? "last hour" : `since ${clock(history.at_s[0]).slice(0, 5)}`,
      h(".readings", Object.entries(plot.series).map(([key, label], at) =>
        h("div", h("span.key", { class: `c${at}` }, label), h("b", plot.format(pointed ? pointed[at + 1] : history[key].at(-1)))))),
      h(".plot", { id: `plot-${plot.title}`, own: true, role: "img", "aria-label": `${plot.title} over time` }));
  });
}

export function drawPlots(history) {
  for (const plot of PLOTS) {
    const place = document.getElementById(`plot-${plot.title}`);
    const look = `${place?.clientWidth} ${document.documentElement.dataset.theme}`;
    if (plot.look !== look || plot.chart?.root.parentNode !== place) {
      plot.chart?.destroy();
      Object.assign(plot, { look, at: null, history: null, chart: place && new uPlot(options(plot, place), [[], [], []], place) });
    }
    if (plot.history !== history) plot.chart?.setData(["at_s", ...Object.keys(plot.series)].map((key) => thinned(history[key])));
    plot.history = history;
  }
}

function thinned(values) {
  const each = Math.ceil(values.length / POINTS_MAX);
  return Array.from({ length: Math.ceil(values.length / each) }, (_, at) => {
    const known = values.slice(at * each, (at + 1) * each).filter((value) => value != null);
    return known.length ? known.reduce((a, b) => a + b) / known.length : null;
  });
}

function options(plot, place) {
  const axis = { stroke: colour("--quiet"), font: `11px ${colour("--font")}`, ticks: { show: false } };
  const point = ({ cursor }) => {
    if (plot.at === cursor.idx) return;
    plot.at = cursor.idx;
    requestAnimationFrame(redraw);
  };
  return {
    width: place.clientWidth,
    height: HEIGHT,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "all" } },
    hooks: { setCursor: [point] },
    scales: {
      x: { range: (_, first, last) => (plot.chart?.data[0].length === 1 ? [first - 120, first] : [Math.min(first, last - 120), last]) },
      y: { range: (_, __, most) => [0, Math.max(plot.least, 1.1 * most)] },
    },
    axes: [
      { ...axis, size: 22, space: 56, grid: { show: false }, incrs: [60, 120, 300, 600, 900, 1800], values: (_, all) => all.map((at) => clock(at).slice(0, 5)) },
      { ...axis, size: 54, space: 28, grid: { stroke: colour("--line"), width: 1 }, incrs: plot.steps, values: (_, all) => all.map(plot.tick) },
    ],
    series: [{}, ...COLOURS.map((name) => ({ stroke: colour(name), fill: `${colour(name)}1f`, width: 1.5, points: { show: false } }))],
  };
}
