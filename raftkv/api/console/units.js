// Formats numbers, sizes and times for display.

const whole = new Intl.NumberFormat('en');
const short = new Intl.NumberFormat('en', { maximumSignificantDigits: 3 });

export const count = (number) => whole.format(number);
export const counted = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

export function bytes(number) {
  const units = ['bytes', 'KiB', 'MiB', 'GiB', 'TiB'];
  let at = 0;
  let size = number;
  for (; size >= 1024 && at < units.length - 1; at += 1) size /= 1024;
  return at === 0 ? counted(number, 'byte') : `${short.format(size)} ${units[at]}`;
}

export function seconds(number) {
  if (number < 1) return `${short.format(number * 1000)} ms`;
  if (number < 120) return `${short.format(number)} s`;
  if (number < 7200) return `${Math.round(number / 60)} min`;
  return number < 172_800 ? `${Math.round(number / 3600)} h` : `${Math.round(number / 86_400)} days`;
}

export const rate = (number) => (number < 10 ? short.format(number) : count(Math.round(number)));

export const TIME_ZONE = new Intl.DateTimeFormat().resolvedOptions().timeZone;
const clock = new Intl.DateTimeFormat('en-GB', { timeStyle: 'long' });

/** Formats a local time with its zone, and with its date unless that is today. */
export function moment(when) {
  const date = new Date(when);
  if (Number.isNaN(date.getTime())) return 'an unknown time';
  const time = clock.format(date);
  return date.toDateString() === new Date().toDateString() ? time : `${date.toLocaleDateString('en-CA')} ${time}`;
}
