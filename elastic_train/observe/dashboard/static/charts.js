// Figures over the same time as the lanes above them.

import { count, moment, seconds, short, size } from "./format.js";

const MANY = 8; // replicas that have a curve each; of more the lowest and the highest are drawn
const RIGHT = 10;

// Columns of the outer steps.
const LOSS = 1, PARTICIPANTS = 2, WAIT = 3, REDUCE = 4, BYTES = 5;

const isMany = (table) => table.columns.length - 1 > MANY;

// Return the curves of all replicas, or only their upper and lower envelope if there are many.
function bundle(table) {
  if (!isMany(table)) return table.columns;
  const [times, ...columns] = table.columns, low = [], high = [];
  times.forEach((_, row) => {
    let least = Infinity, most = -Infinity;
    // A cell of time may have two rows, the second of which is not complete.
    for (let near = Math.max(0, row - 1); near <= row; near += 1) {
      for (const column of columns) {
        const value = column[near];
        if (value === null) continue;
        if (value < least) least = value;
        if (value > most) most = value;
      }
    }
    low.push(least === Infinity ? null : least);
    high.push(most === -Infinity ? null : most);
  });
  return [times, high, low];
}

function strands(table, colours) {
  if (isMany(table)) return ["highest", "lowest"].map((label) => ({ label, stroke: colours["curve-0"], alpha: 0.7, width: 1 }));
  return table.columns.slice(1).map((_, slot) => ({ label: `replica ${slot}`, stroke: colours[`curve-${slot}`], alpha: 0.65, width: 1.25 }));
}

const CHARTS = [
  {
    title: "Loss",
    height: 190,
    data: (model) => joined(bundle(model.shown.loss), [model.shown.syncs.columns[0], model.shown.syncs.columns[LOSS] ?? []], [
      model.validations.map((each) => each.t - model.start),
      model.validations.map((each) => each.loss),
    ]),
    series: (model, colours) => [
      ...strands(model.shown.loss, colours),
      { label: "all", stroke: colours.ink, width: 2.25 },
      { label: "held out", stroke: colours["curve-1"], width: 2, points: true },
    ],
    axis: (value) => value.toFixed(value < 10 ? 1 : 0),
    caption: (values) => {
      const all = values.at(-2), heldOut = values.at(-1), parts = [spread(values.slice(0, -2), (value) => value.toFixed(3))];
      if (all !== null) parts.push(`over all, at the last sync: ${all.toFixed(4)}`);
      if (heldOut !== null) parts.push(`on held-out data: ${heldOut.toFixed(4)}`);
      return parts.filter(Boolean).join("; ");
    },
    isBundle: (model) => isMany(model.shown.loss),
    idle: (model) => `${isMany(model.shown.loss) ? "between the lowest and the highest" : "of each replica"}, and over all of them (thick)${model.validations.length ? "; on held-out data (dots)" : ""}`,
  },
  {
    title: "Tokens per second",
    height: 120,
    data: (model) => bundle(model.shown.tps),
    series: (model, colours) => strands(model.shown.tps, colours),
    axis: short,
    caption: (values) => spread(values, count),
    isBundle: (model) => isMany(model.shown.tps),
    idle: () => "of one rank of each replica",
    zero: true,
  },
  {
    title: "Replicas taking part",
    height: 96,
    data: (model) => joined(upTo(model.active.columns, model.now), [model.shown.syncs.columns[0], model.shown.syncs.columns[PARTICIPANTS] ?? []]),
    series: (_, colours) => [
      { label: "active", stroke: colours.accent, fill: colours.track, width: 1.5, stepped: true },
      { label: "in the sync", stroke: colours.ink, width: 0, points: true },
    ],
    axis: (value) => (Number.isInteger(value) ? String(value) : ""),
    caption: ([there, synced]) => `${there ?? "–"} active${synced === null ? "" : `, ${synced} in the last sync`}`,
    idle: () => "active replicas; dots: syncs (zoom in)",
    zero: true,
  },
  {
    title: "Outer sync",
    height: 120,
    data: (model) => [0, WAIT, REDUCE].map((column) => model.shown.syncs.columns[column] ?? []),
    series: (_, colours) => [
      { label: "wait", stroke: colours["curve-1"], width: 1.25 },
      { label: "reduction", stroke: colours["curve-0"], width: 1.5 },
    ],
    axis: (value) => `${+value.toFixed(2)} s`,
    caption: ([wait, reduce]) => (reduce === null ? "" : `waited ${seconds(wait ?? 0)}, reduced in ${seconds(reduce)}`),
    idle: () => "longest wait for the others (orange), and exchange (blue)",
    zero: true,
  },
  {
    title: "Bytes per sync",
    height: 112,
    data: (model) => [0, BYTES].map((column) => model.shown.syncs.columns[column] ?? []),
    series: (_, colours) => [{ label: "sent", stroke: colours["curve-2"], width: 1.5 }],
    axis: size,
    caption: ([sent]) => (sent === null ? "" : `${size(sent)} sent by all replicas`),
    idle: () => "sent by all replicas together",
    zero: true,
    isLast: true,
  },
];

export class Charts {
  #model;
  #range;
  #drawn = [];
  // A chart outside the viewport is drawn when it scrolls into view.
  #sight = new IntersectionObserver((entries) => {
    for (const { target, isIntersecting } of entries) this.#drawn.find((chart) => chart.place === target)?.see(isIntersecting);
  }, { rootMargin: "80px" });

  constructor(model, range) {
    this.#model = model;
    this.#range = range;
    range.onPoint((t, source) => {
      for (const chart of this.#drawn) chart.point(t, source);
    });
  }

  // Rebuild the charts when the colours or the number of curves change.
  remake() {
    const place = document.getElementById("charts");
    place.replaceChildren();
    this.#sight.disconnect();
    for (const { plot } of this.#drawn) plot.destroy();
    const style = getComputedStyle(document.documentElement), colours = {};
    for (const name of ["ink", "muted", "line", "track", "accent", ...Array.from({ length: MANY }, (_, index) => `curve-${index}`)]) {
      colours[name] = style.getPropertyValue(`--${name}`).trim();
    }
    this.#drawn = CHARTS.map((chart) => new Chart(chart, place, this.#model, this.#range, colours));
    for (const chart of this.#drawn) this.#sight.observe(chart.place);
  }

  draw() {
    if (!this.#drawn.length || !this.#drawn.every((chart) => chart.draw())) this.remake();
  }

  resize() {
    for (const chart of this.#drawn) chart.resize();
  }
}

class Chart {
  #chart;
  #model;
  #range;
  #caption;
  #isSeen = true;

  constructor(chart, place, model, range, colours) {
    this.#chart = chart;
    this.#model = model;
    this.#range = range;
    this.place = place.appendChild(document.createElement("div"));
    this.place.className = "chart";
    const title = this.place.appendChild(document.createElement("h3"));
    title.append(chart.title, " ");
    this.#caption = title.appendChild(document.createElement("span"));
    this.#caption.textContent = chart.idle(model);
    const gutter = parseFloat(style("--gutter"));
    const grid = { stroke: colours.line, width: 1 };
    const font = `12px ${getComputedStyle(document.body).fontFamily}`;
    const series = chart.series(model, colours).map(({ stepped, points, ...line }) => ({
      spanGaps: true,
      points: { show: Boolean(points) && isSparse, size: 4, width: 0, fill: line.stroke },
      ...(stepped ? { paths: uPlot.paths.stepped({ align: 1 }) } : {}),
      ...line,
    }));
    const options = {
      width: this.#width,
      height: chart.height,
      padding: [6, RIGHT, 0, 0],
      legend: { show: false },
      cursor: { y: false, points: { show: false }, drag: { x: true, y: false, setScale: false }, bind: { dblclick: () => () => range.follow(null) } },
      scales: { x: { time: false, range: () => range.of(model) }, y: { range: (_, low, high) => limits(low, high, chart.zero) } },
      axes: [
        { stroke: colours.muted, grid, ticks: { show: false }, font, size: chart.isLast ? 20 : 4, gap: 2, space: 110, values: (_, ticks) => (chart.isLast ? ticks.map((t) => (t ? moment(t) : "")) : []), incrs: STEPS },
        { stroke: colours.muted, grid, ticks: { show: false }, font, size: gutter, gap: 8, space: 34, values: (_, ticks) => ticks.map(chart.axis) },
      ],
      series: [{}, ...series],
      bands: chart.isBundle?.(model) ? [{ series: [1, 2], fill: `${colours["curve-0"]}40` }] : [],
      hooks: {
        setSelect: [
          (plot) => {
            if (plot.select.width > 6) range.choose(plot.posToVal(plot.select.left, "x"), plot.posToVal(plot.select.left + plot.select.width, "x"));
            plot.setSelect({ left: 0, width: 0, top: 0, height: 0 }, false);
          },
        ],
        setCursor: [
          (plot) => {
            if (this.pointing || plot.cursor.left === undefined) return;
            range.point(plot.cursor.left < 0 ? null : plot.posToVal(plot.cursor.left, "x"), this);
          },
        ],
      },
    };
    this.plot = new uPlot(options, chart.data(model), this.place);
    this.plot.root.setAttribute("aria-hidden", "true");
  }

  get #width() {
    return Math.max(200, this.place.clientWidth);
  }

  see(isSeen) {
    const comes = isSeen && !this.#isSeen;
    this.#isSeen = isSeen;
    if (comes) this.draw();
  }

  // False if there are more curves than it was made for.
  draw() {
    if (!this.#isSeen) return true;
    const data = this.#chart.data(this.#model);
    if (data.length !== this.plot.series.length) return false;
    this.plot.setData(data, true);
    return true;
  }

  resize() {
    this.plot.setSize({ width: this.#width, height: this.#chart.height });
  }

  // Show the values at time t, so that all charts follow the pointer together.
  point(t, source) {
    if (t === null || t < 0) {
      this.#caption.textContent = this.#chart.idle(this.#model);
    } else {
      const columns = this.plot.data, at = before(columns[0], t);
      this.#caption.textContent = this.#chart.caption(columns.slice(1).map((column) => lastKnown(column, at))) || this.#chart.idle(this.#model);
    }
    if (source === this) return;
    this.pointing = true;
    this.plot.setCursor({ left: t === null ? -10 : this.plot.valToPos(t, "x"), top: 0 });
    this.pointing = false;
  }
}

const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400, 172800, 604800];

function style(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name);
}

// Whether there is room for a dot at each row that is shown.
function isSparse(plot, _, first, last) {
  return last - first < plot.width / 4;
}

function limits(low, high, zero) {
  if (low === null || high === null) return [0, 1];
  if (zero) return [0, high * 1.1 || 1];
  const room = (high - low) * 0.06 || Math.abs(high) * 0.1 || 1;
  return [low - room, high + room];
}

// Several tables over one time; one that is still empty has no values anywhere.
function joined(...tables) {
  const known = uPlot.join(tables.filter(([times]) => times.length));
  let next = 1;
  return [known[0] ?? [], ...tables.flatMap(([times, ...columns]) => columns.map(() => (times.length ? known[next++] : new Array((known[0] ?? []).length).fill(null))))];
}

// Extend the last value to the present.
function upTo([times, values = []], now) {
  return times.length && now > times.at(-1) ? [[...times, now], [...values, values.at(-1)]] : [times, values];
}

function before(times, t) {
  let low = 0, high = times.length;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (times[middle] <= t) low = middle + 1;
    else high = middle;
  }
  return low - 1;
}

function lastKnown(column, at) {
  for (let index = at; index >= Math.max(0, at - 200); index -= 1) {
    if (column[index] !== null && column[index] !== undefined) return column[index];
  }
  return null;
}

function spread(values, form) {
  const known = values.filter((value) => value !== null);
  if (!known.length) return "";
  const low = Math.min(...known), high = Math.max(...known);
  return low === high ? form(low) : `${form(low)} to ${form(high)}`;
}
