// Formats numbers, sizes, times and text. An unknown value is a dash.

export const UNKNOWN = "–";

const EXACT = new Intl.NumberFormat("en-US");
const COMPACT = new Intl.NumberFormat("en-US", {
  notation: "compact",
  maximumSignificantDigits: 3,
});

/** The characters that show nothing, reorder their neighbors, or look like a space. */
const INVISIBLE = /[\p{Cf}\p{Default_Ignorable_Code_Point}]|[^\S \n]/gu;

/**
 * Escapes the characters that would make different texts look the same.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(INVISIBLE, (it) => `\\u{${it.codePointAt(0)?.toString(16)}}`);
}

/** @param {number | null} value */
export function count(value) {
  return value === null ? UNKNOWN : EXACT.format(value);
}

/** @param {number | null} perSecond */
export function rate(perSecond) {
  return perSecond === null ? UNKNOWN : COMPACT.format(Number(perSecond.toFixed(1)));
}

/** @param {number | null} fraction */
export function percent(fraction) {
  return fraction === null ? UNKNOWN : `${(fraction * 100).toFixed(fraction < 0.0995 ? 1 : 0)}%`;
}

/** @param {number} size */
export function bytes(size) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), units.length - 1);
  const scaled = size / 1024 ** power;
  return `${scaled.toFixed(power > 0 && scaled < 10 ? 1 : 0)} ${units[power]}`;
}

/** @param {number | null} ms */
export function duration(ms) {
  if (ms === null) return UNKNOWN;
  const rounded = (/** @type {number} */ value) => Number(value.toPrecision(2));
  if (ms === 0) return "0 s";
  if (ms < 1) return `${rounded(ms * 1000)} µs`;
  if (ms < 1000) return `${rounded(ms)} ms`;
  if (ms < 120_000) return `${rounded(ms / 1000)} s`;
  return ms < 7_200_000 ? `${rounded(ms / 60_000)} min` : `${rounded(ms / 3_600_000)} h`;
}

const TIME = new Intl.DateTimeFormat("en-US", { timeStyle: "medium", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat("en-US", { dateStyle: "medium" });

/**
 * Returns the local time, with the date unless it is today.
 * @param {number} unixMs
 */
export function time(unixMs) {
  if (Number.isNaN(new Date(unixMs).getTime())) return UNKNOWN;
  const day = DAY.format(unixMs);
  return `${day === DAY.format() ? "" : `${day} `}${TIME.format(unixMs)}`;
}
