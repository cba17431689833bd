// Numbers as people read them, in the units of the command line.

const known = (format) => (value) => (value == null ? "–" : format(value));
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });
const plain = new Intl.NumberFormat("en");

export const size = known((bytes) => {
  const power = Math.min(5, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  const value = bytes / 1024 ** power;
  return `${+value.toFixed(power && value < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
});
export const speed = known((bytes) => `${size(bytes)}/s`);
export const count = known((n) => (n >= 1e5 ? compact.format(n) : plain.format(n < 10 ? +n.toFixed(1) : Math.round(n))));
export const rate = known((n) => `${count(n)}/s`);
export const percent = known((n) => `${Math.round(n)} %`);
export const millis = known((ms) => (ms >= 1000 ? `${+(ms / 1000).toFixed(1)} s` : `${+ms.toPrecision(ms < 100 ? 2 : 3)} ms`));
export const plural = (n, one, many = `${one}s`) => `${count(n)} ${n === 1 ? one : many}`;
export const clock = (seconds) => new Date(1000 * seconds).toLocaleTimeString("en-GB");
export const moment = (seconds) => new Date(1000 * seconds).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" });
export const share = (part, whole) => (whole > 0 ? (100 * part) / whole : 0);
export const sum = (rows, key) => rows.reduce((total, row) => total + (row[key] ?? 0), 0);
export const byName = new Intl.Collator("en", { numeric: true }).compare;

export function duration(seconds) {
  for (const [unit, length] of [["years", 31557600], ["days", 86400], ["h", 3600], ["min", 60]]) {
    if (seconds >= 2 * length) return `${Math.floor(seconds / length)} ${unit}`;
  }
  return `${Math.max(0, Math.floor(seconds))} s`;
}
