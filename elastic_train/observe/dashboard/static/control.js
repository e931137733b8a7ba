// Control requests, which need the run's token. The token follows the # of the printed address, a part that browsers do
// not send. It is removed from the address bar at once.

const KEY = "elastic_train.token";

const at = (id) => document.getElementById(id);

export class Control {
  #token;
  #offered = null;

  constructor() {
    const given = new URLSearchParams(location.hash.slice(1)).get("token");
    if (given) {
      sessionStorage.setItem(KEY, given);
      history.replaceState(null, "", location.pathname);
    }
    this.#token = given ?? sessionStorage.getItem(KEY) ?? "";
  }

  // Check the token and fetch the options for injecting a fault.
  async open() {
    const response = await this.#send({ method: "GET" });
    this.#offered = response.ok ? await response.json() : null;
    at("locked").hidden = this.#offered !== null;
    return this.#offered !== null;
  }

  get acts() {
    if (!this.#offered) return {};
    return { "Inject…": { act: (slot) => this.#inject(slot), isHarmful: true }, "Drain": { act: (slot) => this.#drain(slot) } };
  }

  async #inject(replica) {
    const asked = await this.#confirm(`Inject a fault into replica ${replica}`, "The fault fires when the rank next reaches the chosen point, and is logged.", "Inject", true);
    if (asked) await this.#request({ op: "inject", replica, rank: Number(asked.rank), kind: asked.kind, point: asked.point });
  }

  async #drain(replica) {
    const text = "It leaves at its next sync, so no step is lost, and is started again: on another host, if the scheduler has one.";
    if (await this.#confirm(`Drain replica ${replica}`, text, "Drain", false)) await this.#request({ op: "drain", replica });
  }

  #confirm(title, text, yes, isFault) {
    const dialog = at("ask"), form = dialog.querySelector("form");
    at("ask-title").textContent = title;
    at("ask-text").textContent = text;
    at("ask-yes").textContent = yes;
    at("ask-yes").classList.toggle("harmful", isFault);
    at("ask-fields").hidden = !isFault;
    if (isFault) {
      for (const [name, values] of Object.entries(this.#offered)) {
        form.elements[name].replaceChildren(...values.map((value) => new Option(value, value)));
      }
    }
    dialog.returnValue = "";
    dialog.showModal();
    return new Promise((resolve) => {
      dialog.addEventListener("close", () => resolve(dialog.returnValue === "yes" ? Object.fromEntries(new FormData(form)) : null), { once: true });
    });
  }

  async #request(asked) {
    try {
      const response = await this.#send({ method: "POST", headers: { "Content-Type": "application/json" }, body: JSON.stringify(asked) });
      this.#reply((await response.json()).text);
    } catch {
      this.#reply("The dashboard does not answer.");
    }
  }

  #send({ headers = {}, ...options }) {
    return fetch("/api/control", { ...options, headers: { ...headers, Authorization: `Bearer ${this.#token}` } });
  }

  #reply(text) {
    const reply = at("reply");
    reply.textContent = text;
    reply.hidden = false;
    clearTimeout(this.hiding);
    this.hiding = setTimeout(() => (reply.hidden = true), 6000);
  }
}
