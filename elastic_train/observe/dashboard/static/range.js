// The stretch of time that the lanes and all charts show together, and the moment under the pointer.

export class Range {
  #watchers = [];
  #pointed = [];
  last = null; // seconds up to now; null: from the start
  fixed = null; // [from, to] that the user has chosen

  of(model) {
    if (this.fixed) return this.fixed;
    const now = Math.max(model.now, 1);
    return this.last === null || now <= this.last ? [0, now] : [now - this.last, now];
  }

  get isWhole() {
    return !this.fixed && this.last === null;
  }

  follow(last) {
    this.last = last;
    this.fixed = null;
    this.#changed();
  }

  choose(from, to) {
    if (to - from < 0.5) return;
    this.fixed = [Math.max(0, from), to];
    this.#changed();
  }

  onChange(watcher) {
    this.#watchers.push(watcher);
  }

  onPoint(watcher) {
    this.#pointed.push(watcher);
  }

  point(t, source) {
    for (const watcher of this.#pointed) watcher(t, source);
  }

  #changed() {
    this.point(null);
    for (const watcher of this.#watchers) watcher();
  }
}
