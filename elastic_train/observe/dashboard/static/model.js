// The run's data from the server: the full state first, then the changes. page_state.py describes the messages.

export const BUCKETS = ["train", "wait", "sync", "heal", "down", "evaluate", "drain", "start", "absent"];
export const AWAY = new Set(["down", "heal", "drain", "start", "absent"]);
// The lists of a lane that point to the pieces of further activities.
const INDEXED = { evaluating: "evaluate", drained: "drain", added: "start", absent: "absent" };
const TABLES = ["loss", "tps", "grad_norm", "lr", "memory_bytes", "mfu", "step_tps", "syncs"];
const KEPT = 300;

// Rows over time as columns, of which the first is the time: what the charts draw.
class Table {
  columns = [[]];

  replace({ since, rows }) {
    const [times] = this.columns;
    let keep = times.length;
    while (keep > 0 && times[keep - 1] >= since) keep -= 1;
    const width = rows.reduce((most, row) => Math.max(most, row.length), this.columns.length);
    while (this.columns.length < width) this.columns.push(new Array(keep).fill(null));
    this.columns = this.columns.map((column, index) => {
      const next = column.slice(0, keep);
      for (const row of rows) next.push(row[index] ?? null);
      return next;
    });
  }
}

// Curves and lanes, of all the run or of a part of it.
class Picture {
  lanes = new Map();

  constructor() {
    for (const name of TABLES) this[name] = new Table();
  }

  apply(message) {
    for (const name of TABLES) if (message[name]) this[name].replace(message[name]);
    for (const [slot, news] of Object.entries(message.lanes)) this.#extend(Number(slot), news);
    return this;
  }

  // The pieces of a lane are kept as two lists: buckets and end times.
  #extend(slot, { since, pieces, ...lists }) {
    const lane = this.lanes.get(slot) ?? { start: since, buckets: [], ends: [] };
    while (lane.ends.length && lane.ends.at(-1) > since) {
      if ((lane.ends.at(-2) ?? lane.start) < since) {
        lane.ends[lane.ends.length - 1] = since;
        break;
      }
      lane.ends.pop();
      lane.buckets.pop();
    }
    const further = new Map(Object.entries(INDEXED).flatMap(([name, activity]) => lists[name].map((index) => [index, BUCKETS.indexOf(activity)])));
    for (const [index, [logged, end]] of pieces.entries()) {
      const bucket = further.get(index) ?? logged;
      if (lane.buckets.at(-1) === bucket) lane.ends[lane.ends.length - 1] = end;
      else {
        lane.buckets.push(bucket);
        lane.ends.push(end);
      }
    }
    this.lanes.set(slot, lane);
  }
}

export class Model {
  active = new Table();
  happenings = [];
  recoveries = [];
  faults = [];
  validations = [];
  changes = [];
  run = null;
  #overview = new Picture();
  #zoomed = null;
  #received = 0;

  apply(message, isWhole) {
    if (isWhole) {
      this.#overview = new Picture();
      this.happenings = [];
    }
    for (const name of ["run", "start", "failures", "drains", "lives", "recoveries", "faults", "validations", "fences", "spikes", "splits", "changes", "learning", "sentences", "next_quorum", "wall_s", "clock_shifts"]) {
      if (name in message) this[name] = message[name];
    }
    this.#received = performance.now();
    this.#overview.apply(message);
    if (message.active) this.active.replace({ ...message.active, since: 0 });
    if (message.happenings) this.happenings = [...this.happenings, ...message.happenings].slice(-KEPT);
  }

  // Show a detailed part of the run instead of the whole; null shows the whole again.
  zoom(message) {
    this.#zoomed = message && new Picture().apply(message);
  }

  get shown() {
    return this.#zoomed ?? this.#overview;
  }

  // Seconds since the start of the run, extrapolated between the server's messages.
  get now() {
    return this.wall_s + (this.lives ? (performance.now() - this.#received) / 1000 : 0);
  }

  // What the clock showed `t` seconds after the start, in unix seconds.
  clock(t) {
    const [, offset = 0] = this.clock_shifts.findLast(([since]) => since <= this.start + t + 0.001) ?? [];
    return this.start + t - offset;
  }

  // Until when a replica was in its first start. Its lane has that time as "down".
  startedAt(slot) {
    const view = this.replicas.find((replica) => replica.slot === slot);
    return view?.condition.ink === "start" && view.added_t === null ? Infinity : (view?.first_start_s ?? 0);
  }

  // Since when a replica has been stopped on purpose. Its lane has that time as "down" too.
  stoppedAt(slot) {
    const view = this.replicas.find((replica) => replica.slot === slot);
    return view?.state === "STOPPED" && !view.is_removed ? this.wall_s - view.stopped_s : Infinity;
  }

  // A time in each stretch in which a replica logged no steps: it was down, fetched state, or waited for `longWait`.
  absences(slot, longWait) {
    const lane = this.shown.lanes.get(slot);
    return (lane?.ends ?? []).flatMap((end, index) => {
      const start = lane.ends[index - 1] ?? lane.start, bucket = BUCKETS[lane.buckets[index]];
      return AWAY.has(bucket) || (bucket === "wait" && end - start >= longWait) ? [(start + end) / 2] : [];
    });
  }

  // A time in each stretch in which no replica trained.
  get outages() {
    const [times, counts = []] = this.active.columns;
    return times.flatMap((t, row) => (counts[row] === 0 ? [(t + (times[row + 1] ?? this.now)) / 2] : []));
  }

  // Also those that were removed.
  get replicas() {
    return this.run.replicas;
  }

  // The replicas that the run has now.
  get slots() {
    return this.replicas.filter((view) => !view.is_removed).map((view) => view.slot);
  }
}
