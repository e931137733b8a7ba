// What each replica did when: a lane for each, with its failures, and arrows from the donors of its state.

import { ACTIVITIES } from "/vocabulary.js";
import { markChanges } from "./charts.js";
import { moment, seconds, timeOfDay } from "./format.js";
import { AWAY, BUCKETS } from "./model.js";

const AXIS = 20, RIGHT = 10, ARROWS = 60;

export class Lanes {
  #canvas = document.getElementById("lanes");
  #hint = document.getElementById("hint");
  #model;
  #range;
  #colours = {};
  #pointed = null;
  #drag = null;

  constructor(model, range) {
    this.#model = model;
    this.#range = range;
    const legend = document.getElementById("legend");
    for (const [activity, word] of Object.entries(ACTIVITIES)) {
      const item = legend.appendChild(document.createElement("li")), mark = item.appendChild(document.createElement("i"));
      mark.style.setProperty("--c", `var(--${activity})`);
      item.append(word);
    }
    this.#listen();
    range.onPoint((t) => {
      this.#pointed = t;
      if (t === null) this.#hint.hidden = true;
      this.draw();
    });
  }

  recolour() {
    const style = getComputedStyle(document.documentElement);
    for (const name of [...Object.keys(ACTIVITIES), "muted", "rule", "text", "run"]) {
      this.#colours[name] = style.getPropertyValue(`--${name}`).trim();
    }
  }

  get gutter() {
    return parseFloat(getComputedStyle(document.documentElement).getPropertyValue("--gutter"));
  }

  draw() {
    const model = this.#model;
    if (!model.run) return;
    const count = model.replicas.length, width = this.#canvas.clientWidth, scale = devicePixelRatio || 1;
    const pitch = Math.max(6, Math.min(28, Math.floor(420 / count))), gap = pitch > 12 ? 5 : 1;
    const height = AXIS + count * pitch;
    this.#canvas.style.height = `${height}px`;
    this.#canvas.width = width * scale;
    this.#canvas.height = height * scale;
    const pen = this.#canvas.getContext("2d");
    pen.scale(scale, scale);
    const [from, to] = this.#range.of(model), left = this.gutter, right = width - RIGHT;
    const x = (t) => left + ((t - from) / (to - from)) * (right - left);
    const y = (slot) => AXIS + slot * pitch;
    this.geometry = { x, y, pitch, gap, from, to, left, right, count };

    this.#drawAxis(pen, height);
    pen.save();
    pen.beginPath();
    pen.rect(left, 0, right - left, height);
    pen.clip();
    for (const [slot, lane] of model.shown.lanes) this.#drawLane(pen, slot, lane, y(slot), pitch - gap);
    this.#drawDonors(pen);
    markChanges(pen, model, x, AXIS - 4, height, this.#colours.text);
    if (this.#pointed !== null) {
      pen.fillStyle = this.#colours.text;
      pen.fillRect(Math.round(x(this.#pointed)), AXIS - 4, 1, height);
    }
    if (this.#drag) {
      pen.fillStyle = this.#colours.run;
      pen.globalAlpha = 0.25;
      pen.fillRect(Math.min(this.#drag.x, this.#drag.at), AXIS, Math.abs(this.#drag.at - this.#drag.x), height);
    }
    pen.restore();
    const away = model.slots.filter((slot) => !model.run.taking_part.includes(slot));
    this.#canvas.setAttribute(
      "aria-label",
      `What ${count} replicas did from ${moment(from)} to ${moment(to)}; ${away.length ? `not training now: ${away.join(", ")}` : "all train"}`,
    );
  }

  #drawAxis(pen, height) {
    const { x, y, pitch, gap, from, to, left, right, count } = this.geometry;
    pen.font = `12px ${getComputedStyle(document.body).fontFamily}`;
    pen.fillStyle = this.#colours.muted;
    pen.textBaseline = "middle";
    pen.textAlign = "center";
    const step = tick((to - from) / Math.max(2, (right - left) / 110));
    for (let t = Math.ceil(from / step) * step; t <= to; t += step) {
      const at = x(t);
      pen.fillText(moment(t), Math.max(left + 12, Math.min(right - 14, at)), 7);
      pen.fillStyle = this.#colours.rule;
      pen.fillRect(Math.round(at), AXIS - 4, 1, height);
      pen.fillStyle = this.#colours.muted;
    }
    pen.textAlign = "right";
    const every = Math.ceil(13 / pitch);
    for (let slot = 0; slot < count; slot += every) pen.fillText(String(slot), left - 10, y(slot) + (pitch - gap) / 2 + 0.5);
  }

  // Draw by colour: a lane may have hundreds of pieces, and changing the colour costs more than a rectangle.
  #drawLane(pen, slot, lane, top, height) {
    const started = this.#model.startedAt(slot), stopped = this.#model.stoppedAt(slot);
    const { x, from, to, left, right } = this.geometry, last = lane.ends.length - 1;
    const pieces = Object.fromEntries(Object.keys(ACTIVITIES).map((activity) => [activity, []]));
    const add = (activity, start, end) => {
      if (end - start > 0.002 && end >= from && start <= to) pieces[activity].push(Math.max(left, x(start)), Math.min(right, x(end)));
    };
    let { start } = lane;
    for (let index = 0; index <= last; index += 1) {
      let end = index === last && this.#model.lives ? Math.max(lane.ends[index], this.#model.now) : lane.ends[index];
      if (end > stopped) {
        add("stop", Math.max(start, stopped), end);
        end = stopped;
      }
      const bucket = BUCKETS[lane.buckets[index]];
      if (bucket === "down" && start < started) {
        add("start", start, Math.min(end, started));
        // A downsampled lane may extend the start a little; only a failure makes the rest downtime.
        if (end > started) add(this.#failedIn(slot, started, end) ? "down" : "start", started, end);
      } else if (bucket !== "absent") add(bucket, start, end);
      start = lane.ends[index];
    }
    for (const [activity, edges] of Object.entries(pieces)) {
      const least = AWAY.has(activity) ? 1.5 : 0;
      pen.fillStyle = this.#colours[activity];
      for (let index = 0; index < edges.length; index += 2) {
        pen.fillRect(edges[index], top, Math.max(least, edges[index + 1] - edges[index]), height);
      }
    }
  }

  #failedIn(slot, since, until) {
    const { recoveries, start } = this.#model;
    return recoveries.some((recovery) => recovery.replica === slot && recovery.t_detected - start >= since - 0.01 && recovery.t_detected - start <= until);
  }

  #drawDonors(pen) {
    const { x, y, pitch, gap, from, to } = this.geometry, { start, recoveries } = this.#model, tall = pitch - gap;
    const shown = recoveries.filter((recovery) => (recovery.t_joined ?? Infinity) - start >= from && recovery.t_detected - start <= to);
    if (shown.length > ARROWS) return;
    pen.strokeStyle = pen.fillStyle = this.#colours.heal;
    pen.lineWidth = 1.5;
    for (const recovery of shown) {
      if (recovery.t_healed === null) continue;
      for (const donor of recovery.donors) {
        const begins = x(recovery.t_healed - start - (recovery.heal_s ?? 0)), ends = x(recovery.t_healed - start);
        const down = recovery.replica > donor, source = y(donor) + tall / 2, target = y(recovery.replica) + (down ? 0 : tall);
        const bend = Math.max(10, (ends - begins) / 2);
        pen.beginPath();
        pen.moveTo(begins, source);
        pen.bezierCurveTo(begins + bend * 0.2, (source + target) / 2, ends, (source + target) / 2, ends, target);
        pen.stroke();
        const tip = down ? -5 : 5;
        pen.beginPath();
        pen.moveTo(ends, target);
        pen.lineTo(ends - 3.5, target + tip);
        pen.lineTo(ends + 3.5, target + tip);
        pen.fill();
        pen.beginPath();
        pen.arc(begins, source, 2.2, 0, 7);
        pen.fill();
      }
    }
  }

  #listen() {
    const canvas = this.#canvas;
    const time = (at) => this.geometry.from + ((at - this.geometry.left) / (this.geometry.right - this.geometry.left)) * (this.geometry.to - this.geometry.from);
    canvas.addEventListener("pointermove", (event) => {
      if (!this.geometry) return;
      if (this.#drag) this.#drag.at = event.offsetX;
      const t = time(event.offsetX);
      this.#range.point(t, this);
      this.#showHint(t, event);
    });
    canvas.addEventListener("pointerleave", () => {
      this.#hint.hidden = true;
      this.#range.point(null, this);
    });
    canvas.addEventListener("pointerdown", (event) => {
      if (event.pointerType === "mouse") this.#drag = { x: event.offsetX, at: event.offsetX };
    });
    addEventListener("pointerup", () => {
      const drag = this.#drag;
      this.#drag = null;
      if (drag && Math.abs(drag.at - drag.x) > 6) this.#range.choose(time(Math.min(drag.x, drag.at)), time(Math.max(drag.x, drag.at)));
    });
    canvas.addEventListener("dblclick", () => this.#range.follow(null));
  }

  #showHint(t, event) {
    const slot = Math.floor((event.offsetY - AXIS) / this.geometry.pitch), lane = this.#model.shown.lanes.get(slot);
    this.#hint.hidden = !lane || t < 0 || t > this.#model.now;
    if (this.#hint.hidden) return;
    let index = lane.ends.findIndex((end) => end > t);
    if (index < 0) index = lane.ends.length - 1;
    const began = index ? lane.ends[index - 1] : lane.start, name = document.createElement("b");
    name.textContent = `Replica ${slot}`;
    const bucket = BUCKETS[lane.buckets[index]], isStart = bucket === "down" && t < this.#model.startedAt(slot);
    const activity = t >= this.#model.stoppedAt(slot) ? "stop" : isStart ? "start" : bucket;
    const since = `${timeOfDay(this.#model.clock(began))} (${moment(began)} after the start)`;
    const lines = [`: ${ACTIVITIES[activity] ?? "not in the run"} for ${seconds(lane.ends[index] - began)}, from ${since}`];
    const failure = this.#model.recoveries.find(
      (recovery) => recovery.replica === slot && Math.abs((recovery.t_fault ?? recovery.t_detected) - this.#model.start - began) < 1.5,
    );
    if (failure && activity === "down") lines.push(`. It failed${failure.step === null ? "" : ` at step ${failure.step}`}: ${failure.detail || failure.cause}.`);
    const change = this.#model.changes.findLast((made) => Math.abs(this.geometry.x(made.t - this.#model.start) - event.offsetX) < 5);
    if (change) lines.push(document.createElement("br"), `The run ${change.text}`);
    this.#hint.replaceChildren(name, ...lines);
    const left = Math.min(event.offsetX + 14, this.#canvas.clientWidth - this.#hint.offsetWidth);
    this.#hint.style.transform = `translate(${Math.max(0, left)}px, ${event.offsetY + 18}px)`;
  }
}

function tick(least) {
  const steps = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200, 86400];
  return steps.find((step) => step >= least) ?? Math.ceil(least / 86400) * 86400;
}
