// Formats numbers and times for people.

const BYTE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const ABSENT = "–";

const isAbsent = (value) => value === undefined || value === null || Number.isNaN(value);

/** Formats a number with three significant digits, or all digits before the decimal point. */
export function number(value) {
  if (isAbsent(value)) return ABSENT;
  const maximumFractionDigits = value < 10 ? 2 : value < 100 ? 1 : 0;
  return Number(value).toLocaleString("en", { maximumFractionDigits });
}

export function bytes(value) {
  if (isAbsent(value)) return ABSENT;
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), BYTE_UNITS.length - 1);
  return `${number(power === 0 ? Math.round(value) : value / 1024 ** power)} ${BYTE_UNITS[power]}`;
}

export function percent(fraction) {
  return isAbsent(fraction) ? ABSENT : `${Math.round(100 * fraction)}%`;
}

export function duration(seconds) {
  if (isAbsent(seconds)) return ABSENT;
  if (seconds === 0) return "0 s";
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  if (seconds < 7200) return `${Math.round(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.round(seconds / 3600)} h` : `${Math.round(seconds / 86_400)} days`;
}

/** Formats a date string or Unix milliseconds in local time. */
export function time(value) {
  return value ? new Date(value).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" }) : ABSENT;
}

export function count(value, noun, plural = `${noun}s`) {
  return `${number(value)} ${Number(value) === 1 ? noun : plural}`;
}

export function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Indents a JSON document. */
export function prettyJson(text) {
  return JSON.stringify(JSON.parse(text), null, 2);
}
