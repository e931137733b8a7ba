// The text panels around the charts: run status, events, recoveries and replicas.

import { count, figure, moment, replicas, approximate, seconds, short, size } from "./format.js";
import { BUCKETS } from "./model.js";

const PHASES = {
  "detected": "detected",
  "processes up": "processes up",
  "trainers built": "trainers built",
  "state received": "state received",
  "first step": "first step",
  "member of a quorum": "rejoined the quorum",
};
const COLOURS = {
  RUNNING: "--curve-2", DRAINING: "--wait", SUCCEEDED: "--accent", HEALING: "--heal", JOINING: "--heal",
  STARTING: "--wait", PENDING: "--muted", BACKOFF: "--down", FAILED: "--down", STOPPED: "--muted",
};
const BAD = new Set(["failure_detected", "lighthouse_lost", "allocation_lost", "heal_failed", "replica_retired", "run_degraded", "fenced"]);
const GOOD = new Set(["run_started", "run_finished", "joined", "run_restored"]);
const FIRST = 8;

const at = (id) => document.getElementById(id);

// Text is only written where it has changed: that spares the browser most of the work.
function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

function make(tag, text = "", className = "") {
  const element = document.createElement(tag);
  element.textContent = text;
  if (className) element.className = className;
  return element;
}

export function drawRun(model) {
  const { run } = model, name = run.name || "run", gone = run.status === "running" && run.controller?.alive === false;
  write(at("name"), name);
  document.title = `${name} – ${run.status}`;
  write(at("status"), gone ? "controller gone" : run.status);
  at("status").dataset.is = gone ? "gone" : run.status;
  at("bar").setAttribute("aria-valuemax", run.steps ?? 0);
  at("bar").setAttribute("aria-valuenow", run.inner_step);
  at("done").style.width = `${run.steps ? Math.min(100, (100 * run.inner_step) / run.steps) : 0}%`;
  const steps = `Step ${count(run.inner_step)}${run.steps ? ` of ${count(run.steps)}` : ""}, outer step ${count(run.outer_step)}`;
  write(at("steps"), `${steps}${tokens(run)}`);
  write(at("quorum"), model.next_quorum.text);
  drawTimes(model);
  drawFigures(model);
}

export function drawTimes(model) {
  const { run, now, lives } = model;
  drawStandings(model);
  const left = lives && run.time_left_s !== null ? `, about ${approximate(run.time_left_s)} left` : "";
  write(at("times"), `${seconds(now)}${left}`);
}

// Round down, so that 100 % means complete.
function tokens({ tokens_in_model: trained, tokens_planned: planned }) {
  if (!planned) return trained ? `, ${short(trained)} tokens in the model` : "";
  return `, ${short(trained)} of ${short(planned)} tokens (${Math.floor((100 * trained) / planned)}\u00a0%) in the model`;
}

// The replicas that wait for the next quorum, or keep others waiting, and since when.
function drawStandings({ next_quorum, start, now }) {
  const told = next_quorum.replicas.filter((each) => each.since !== null && each.part !== "ended").slice(0, FIRST);
  const list = at("standings");
  while (list.children.length > told.length) list.lastElementChild.remove();
  while (list.children.length < told.length) list.append(make("li"));
  told.forEach((each, index) => {
    const lasted = seconds(Math.max(0, start + now - each.since));
    write(list.children[index], `Replica ${each.replica} ${each.text}, ${each.part === "there" ? `${lasted} ago` : `for ${lasted} now`}`);
  });
}

function drawFigures({ run, failures, recoveries, wall_s }) {
  const isOver = run.status !== "running" && run.status !== "starting";
  const here = run.replicas.filter((view) => view.state === "RUNNING" || view.state === "DRAINING");
  const now = here.reduce((sum, view) => sum + (view.tps ?? 0), 0) * run.procs_per_replica;
  const rate = isOver ? run.tokens_committed / wall_s : now;
  const took = recoveries.map((each) => each.phases["first step"]).filter((value) => value !== undefined).sort((a, b) => a - b);
  const total = run.replicas.flatMap((view) => Object.values(view.seconds)).reduce((sum, value) => sum + value, 0);
  const down = run.replicas.reduce((sum, view) => sum + view.seconds.down, 0);
  const members = run.quorum?.participants ?? [];
  const figures = [
    ["Loss", figure(run.loss), run.first_loss === null ? "" : `from ${figure(run.first_loss)}`],
    ["Training efficiency", run.efficiency === null ? "–" : `${(100 * run.efficiency).toFixed(1)} %`, total ? `${((100 * down) / total).toFixed(1)} % starting or down` : ""],
    [isOver ? "Replicas at the end" : "Replicas training", `${isOver ? members.length : here.length}`, run.quorum ? `quorum #${run.quorum.quorum_id}: ${replicas(members)}` : "no quorum yet", ` of ${run.replicas.length}`],
    [isOver ? "Tokens per second, mean" : "Tokens per second", rate ? short(rate) : "–", `${short(run.tokens_committed)} committed`],
    ["Outer steps", count(run.outer_step), lastSync(run)],
    ["Failures", count(failures), took.length ? `typically back in ${seconds(took[took.length >> 1])}` : "none so far"],
  ];
  const list = at("figures");
  figures.forEach(([name, value, note, of = ""], index) => {
    let place = list.children[index];
    if (!place) {
      place = list.appendChild(make("div"));
      place.append(make("dt", name), make("dd", "", "value"), make("dd", "", "note"));
      place.children[1].append(make("span"), make("small"));
    }
    write(place.children[0], name);
    write(place.children[1].children[0], value);
    write(place.children[1].children[1], of);
    write(place.children[2], note);
  });
}

function lastSync(run) {
  const syncs = run.replicas.map((view) => view.last_sync).filter((sync) => sync && sync.outer_step === run.outer_step);
  return syncs.length ? `the last in ${seconds(Math.max(...syncs.map((sync) => sync.reduce_s)))}` : "";
}

export function drawFeed({ happenings }) {
  const feed = at("feed"), atTop = feed.scrollTop < 8;
  const newest = Number(feed.firstElementChild?.dataset.seq ?? -1);
  if (newest >= 0 && !happenings.some((told) => told.seq === newest)) feed.replaceChildren();
  const last = Number(feed.firstElementChild?.dataset.seq ?? -1);
  for (const told of happenings) {
    if (told.seq <= last) continue;
    const item = make("li");
    item.dataset.seq = told.seq;
    item.dataset.kind = BAD.has(told.event) ? "bad" : GOOD.has(told.event) ? "good" : "";
    item.append(make("time", moment(told.t)), make("span", told.text));
    feed.prepend(item);
  }
  while (feed.children.length > 300) feed.lastElementChild.remove();
  if (atTop) feed.scrollTop = 0;
}

export function drawPhases() {
  Object.values(PHASES).forEach((name, index) => {
    const item = make("li"), mark = make("i");
    mark.style.setProperty("--c", `var(--phase-${index + 1})`);
    item.append(mark, name);
    at("phases").append(item);
  });
}

export function drawRecoveries({ recoveries, start }, all) {
  const list = at("recoveries"), latest = [...recoveries].reverse(), shown = all ? latest : latest.slice(0, FIRST);
  const longest = Math.max(...shown.map((each) => Math.max(0, ...Object.values(each.phases))), 1);
  list.replaceChildren(...shown.map((each) => recovery(each, start, longest)));
  if (!shown.length) list.append(make("li", "Nothing has failed.", "none"));
  at("more").hidden = all || latest.length <= FIRST;
  write(at("more"), `Show the last ${latest.length}`);
}

function recovery(each, start, longest) {
  const item = make("li"), what = make("div", "", "what"), way = make("div", "", "way");
  const cause = each.cause === "signal" ? `killed by ${each.detail}` : each.detail || each.cause.replaceAll("_", " ");
  const host = ["", "localhost"].includes(each.host) ? "" : ` on ${each.host}`;
  what.append(make("span", `Replica ${each.replica}${host}: ${cause}`));
  const from = each.source === "memory" ? "state from its host's memory" : each.donors.length ? `state from ${replicas(each.donors)}` : "";
  const notes = [each.record ? `while it read ${each.record}` : "", each.fault ? "injected" : "", each.standby ? "in its standby" : "", from, each.bytes ? `${size(each.bytes)} in ${seconds(each.heal_s ?? 0)}` : ""];
  what.append(make("small", notes.filter(Boolean).join(", ")));
  let before = 0;
  const told = [];
  for (const [name, after] of Object.entries(each.phases)) {
    const part = make("i"), number = Object.keys(PHASES).indexOf(name) + 1;
    part.style.width = `${(100 * Math.max(0, after - before)) / longest}%`;
    part.style.setProperty("--c", `var(--phase-${number})`);
    told.push(`${PHASES[name]} after ${seconds(after)}`);
    if (before >= each.phases["first step"]) part.className = "after";
    way.append(part);
    before = Math.max(before, after);
  }
  way.title = told.join("\n");
  way.setAttribute("role", "img");
  way.setAttribute("aria-label", told.join(", "));
  const end = each.t_failed_again !== null ? "failed again" : each.phases["first step"] === undefined ? "down" : seconds(each.phases["first step"]);
  const until = make("span", end, "took");
  until.title = "from the failure to the next inner step";
  item.append(make("time", moment((each.t_fault ?? each.t_detected) - start)), what, way, until);
  return item;
}

export function drawReplicas({ run, start, now, lives }, acts) {
  const when = (t) => (lives ? `${seconds(Math.max(0, start + now - t))} ago` : `at ${moment(t - start)}`);
  const body = at("replicas");
  for (const [index, view] of run.replicas.entries()) {
    const row = body.children[index] ?? body.appendChild(replicaRow(view.slot, acts));
    const sync = view.last_sync;
    const cells = [
      String(view.slot), view.waits.length ? "waits" : view.state.toLowerCase(), String(view.incarnation), view.step ? count(view.step) : "–", figure(view.loss),
      view.tps === null ? "–" : count(view.tps), sync ? when(sync.t) : "–", sync ? seconds(sync.wait_s) : "–",
    ];
    cells.forEach((text, column) => write(row.cells[column], text));
    row.cells[1].style.setProperty("--c", `var(${view.waits.length ? "--wait" : COLOURS[view.state]})`);
    row.cells[1].title = view.waits.map((wait) => `for ${wait.what}${wait.reason ? `: ${wait.reason}` : ""}`).join("\n");
    const total = Object.values(view.seconds).reduce((sum, value) => sum + value, 0) || 1, share = row.cells[8].firstElementChild;
    BUCKETS.forEach((bucket, number) => (share.children[number].style.width = `${(100 * view.seconds[bucket]) / total}%`));
    share.title = BUCKETS.map((bucket) => `${bucket} ${((100 * view.seconds[bucket]) / total).toFixed(1)} %`).join(", ");
    share.setAttribute("aria-label", share.title);
    for (const button of row.cells[9].children) button.disabled = view.state !== "RUNNING" || !run.controller || run.controller.alive === false;
  }
}

function replicaRow(slot, acts) {
  const row = make("tr");
  for (let column = 0; column < 10; column += 1) row.append(make("td"));
  row.cells[1].className = "text state";
  row.cells[8].className = "text";
  row.cells[9].className = "act";
  const share = row.cells[8].appendChild(make("div", "", "share"));
  share.setAttribute("role", "img");
  for (const bucket of BUCKETS) share.appendChild(make("i")).style.setProperty("--c", `var(--${bucket})`);
  for (const [name, act] of Object.entries(acts)) {
    const button = row.cells[9].appendChild(make("button", name));
    button.type = "button";
    button.setAttribute("aria-label", `${name} replica ${slot}`);
    button.addEventListener("click", () => act(slot));
  }
  return row;
}
