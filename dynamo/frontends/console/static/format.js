// Number and time formats. A missing measurement is shown as a dash, never as zero.

const orDash = (format) => (value) => (value == null ? "–" : format(value));
const whole = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 }).format;
const short = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 2 }).format;
const time = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" }).format;

export const number = orDash((value) => (value < 10 ? short(value) : whole(value)));
export const percent = orDash((value) => `${number(value * 100)}%`);
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const clock = (seconds) => time(seconds * 1000);

export const duration = orDash((seconds) => {
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  if (seconds < 7200) return `${number(seconds / 60)} min`;
  return seconds < 172_800 ? `${number(seconds / 3600)} h` : `${number(seconds / 86_400)} d`;
});

/** The local time, with the date unless it is today's. */
export function timestamp(seconds) {
  const day = (date) => date.toLocaleDateString("sv"); // ISO 8601
  const then = new Date(seconds * 1000);
  if (Number.isNaN(then.getTime())) return "in the far future";
  return day(then) === day(new Date()) ? clock(seconds) : `${day(then)} ${clock(seconds)}`;
}
