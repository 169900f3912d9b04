// Draws a dashboard with Grafana's components in Chromium, from the last minutes in a Prometheus.
// This is not Grafana itself: page.jsx takes the place of its data source and its panel plugins.
//
// Usage: node render.mjs DASHBOARD PROMETHEUS_URL JOB MINUTES SCREENSHOT, in a copy of this folder
// that has its packages.

import { readFileSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";
import { chromium } from "playwright-core";

const [file, prometheus, job, minutes, screenshot] = process.argv.slice(2);
const { panels } = JSON.parse(readFileSync(file, "utf8"));
const end = Math.floor(Date.now() / 1000);
const start = end - 60 * minutes;

async function seriesOf({ expr, legendFormat, instant }) {
  const query = expr.replaceAll("$job", job).replaceAll("$instance", ".*").replaceAll("$__rate_interval", "20s");
  const parameters = new URLSearchParams({ query, start: instant ? end : start, end, step: 2 });
  const response = await (await fetch(`${prometheus}/api/v1/query_range?${parameters}`)).json();
  if (response.status !== "success") throw new Error(`${query}: ${response.error}`);
  return response.data.result.map(({ metric, values }) => ({
    name: legendFormat.replace(/{{(\w+)}}/g, (_, label) => metric[label] ?? ""),
    values,
  }));
}

for (const panel of panels) panel.series = (await Promise.all((panel.targets ?? []).map(seriesOf))).flat();
const define = { "process.env.NODE_ENV": '"production"', "process.env": "{}", global: "window" };
// The query editor is loaded only on demand, and never here.
const external = ["monaco-editor"];
buildSync({ entryPoints: ["page.jsx"], bundle: true, outfile: "page.js", define, external, logLevel: "error" });

const browser = await chromium.launch({ executablePath: "/usr/bin/chromium", args: ["--no-sandbox"] });
try {
  const page = await browser.newPage({ viewport: { width: 1680, height: 1000 }, locale: "en-US" });
  page.on("pageerror", (error) => {
    console.error(error);
    process.exitCode = 1;
  });
  // The components need `localStorage`, which a blank page lacks.
  writeFileSync("page.html", "<!doctype html><div id=root></div>");
  await page.goto(new URL("page.html", import.meta.url).href);
  await page.addStyleTag({ path: "page.css" });
  await page.addScriptTag({ path: "page.js" });
  await page.evaluate((input) => window.draw(input), { panels, fromMs: start * 1000, toMs: end * 1000 });
  const plots = panels.filter((panel) => panel.type === "timeseries" && panel.series.length > 0).length;
  await page.waitForFunction((count) => document.querySelectorAll(".uplot").length === count, plots);
  await page.screenshot({ path: screenshot, fullPage: true });
} finally {
  await browser.close();
}
