// Reads the server's Prometheus metrics, and computes rates between two samples.

import { admin } from "./api.js";

/** The values of all series at one time. A filter is a function of a series' labels. */
class MetricsSample {
  #families = new Map();
  seconds = performance.now() / 1000;

  constructor(text) {
    for (const [, name, labels = "", value] of text.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)) {
      if (!this.#families.has(name)) this.#families.set(name, []);
      this.#families.get(name).push({ labelText: labels, value: Number(value) });
    }
  }

  series(name) {
    const all = this.#families.get(name) ?? [];
    for (const series of all) {
      const pairs = series.labelText.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g);
      series.labels ??= Object.fromEntries(Array.from(pairs, ([, label, value]) => [label, value]));
    }
    return all;
  }

  sum(name, filter = (_labels) => true) {
    return this.series(name).reduce((sum, { labels, value }) => sum + (filter(labels) ? value : 0), 0);
  }

  /** Returns the increase of a counter per second. A counter that was reset counts as 0. */
  rate(earlier, name, filter) {
    return Math.max(this.sum(name, filter) - earlier.sum(name, filter), 0) / (this.seconds - earlier.seconds);
  }

  /** Estimates a quantile of the observations since `earlier`; null if there are none. */
  quantile(earlier, name, fraction, filter = (_labels) => true) {
    const family = `${name}_bucket`;
    const atMost = (le) => this.rate(earlier, family, (labels) => labels.le === le && filter(labels));
    const rank = fraction * atMost("+Inf");
    if (rank === 0) return null;
    const bounds = new Set(this.series(family).map(({ labels }) => labels.le));
    let lower = { bound: 0, count: 0 };
    for (const le of [...bounds].filter((le) => le !== "+Inf").sort((a, b) => a - b)) {
      const upper = { bound: Number(le), count: atMost(le) };
      if (upper.count >= rank) {
        return lower.bound + ((upper.bound - lower.bound) * (rank - lower.count)) / (upper.count - lower.count);
      }
      lower = upper;
    }
    return lower.bound;
  }
}

export async function sampleMetrics() {
  return new MetricsSample(await admin("GET", "/metrics"));
}
