// Number formatting. Durations match the console's, and a unit stays on the line of its number.

export function seconds(value) {
  if (value < 9.995) return `${value.toFixed(2)}\u00a0s`;
  if (value < 59.95) return `${value.toFixed(1)}\u00a0s`;
  const minutes = Math.floor(Math.round(value) / 60);
  if (minutes < 60) return `${minutes} min ${pad(Math.round(value) % 60)} s`;
  return `${Math.floor(minutes / 60)} h ${pad(minutes % 60)} min`;
}

export function approximate(value) {
  if (value < 55) return `${Math.max(5, 5 * Math.round(value / 5))} s`;
  const minutes = Math.max(1, Math.round(value / 60));
  if (minutes < 60) return `${minutes} min`;
  const tens = 10 * Math.round(minutes / 10);
  if (tens < 48 * 60) return `${Math.floor(tens / 60)} h ${pad(tens % 60)} min`;
  return `${Math.round(tens / 60 / 24)} days`;
}

// A moment of the run: 4:07, or 1:04:07.
export function moment(value) {
  const whole = Math.max(0, Math.floor(value));
  const hours = Math.floor(whole / 3600), minutes = Math.floor(whole / 60) % 60;
  return hours ? `${hours}:${pad(minutes)}:${pad(whole % 60)}` : `${minutes}:${pad(whole % 60)}`;
}

export function size(value) {
  for (const unit of ["B", "kB", "MB", "GB"]) {
    if (Math.abs(value) < 999.5) return `${unit === "B" || value >= 100 ? Math.round(value) : value.toFixed(1)}\u00a0${unit}`;
    value /= 1000;
  }
  return `${value.toFixed(1)}\u00a0TB`;
}

const grouped = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });

export function count(value) {
  return grouped.format(value);
}

export function short(value) {
  if (value < 10_000) return count(value);
  if (value < 1e6) return `${+(value / 1e3).toFixed(value < 1e5 ? 1 : 0)}\u00a0k`;
  return value < 1e9 ? `${+(value / 1e6).toFixed(1)}\u00a0M` : `${+(value / 1e9).toFixed(1)}\u00a0B`;
}

export function figure(value, digits = 4) {
  return value === null || value === undefined ? "–" : value.toFixed(digits);
}

// Like `messages.slots`, but a long list becomes a count.
export function replicas(numbers) {
  if (numbers.length === 1) return `replica ${numbers[0]}`;
  return numbers.length > 8 ? `${numbers.length} replicas` : `replicas ${numbers.join(" ")}`;
}

function pad(value) {
  return String(value).padStart(2, "0");
}
