// Checks a dashboard against the types of Grafana's schema, and checks its layout.
//
// Usage: node check.mjs DASHBOARD, in a copy of this folder that has its packages.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";

const { panels, ...dashboard } = JSON.parse(readFileSync(process.argv[2], "utf8"));
const COLUMNS = 24;
// Grafana shows a unit that it does not know as a suffix, without an error.
const UNITS = ["none", "short", "percentunit", "s", "bytes", "Bps", "ops", "reqps"];

const TYPES = `
import type * as schema from "@grafana/schema";
import type * as stat from "@grafana/schema/dist/esm/raw/composable/stat/panelcfg/x/StatPanelCfg_types.gen";
import type * as series from "@grafana/schema/dist/esm/raw/composable/timeseries/panelcfg/x/TimeSeriesPanelCfg_types.gen";

// JSON has strings in the place of enums.
type Json<T> = T extends string ? \`\${T}\` : T extends object ? { [K in keyof T]: Json<T[K]> } : T;
// Grafana gives defaults to the options that a panel leaves out.
type Given<T> = T extends unknown[] ? T : T extends object ? { [K in keyof T]?: Given<T[K]> } : T;
type Panel<Options, Custom> = Omit<schema.Panel, "options" | "fieldConfig" | "targets"> & {
  options: Given<Options>;
  fieldConfig: Omit<schema.FieldConfigSource, "defaults"> & {
    defaults: Omit<schema.FieldConfig, "custom"> & { custom?: Custom };
  };
  targets: { refId: string; expr: string; legendFormat: string; instant?: boolean }[];
};
type Panels = {
  row: schema.RowPanel;
  stat: Panel<stat.Options, never>;
  timeseries: Panel<series.Options, series.FieldConfig>;
};
`;

function checkTypes() {
  const typed = (name, type, value) => `const ${name}: Json<${type}> = ${JSON.stringify(value)};`;
  const values = panels.map((panel, at) => typed(`panel${at}`, `Panels["${panel.type}"]`, panel));
  writeFileSync("dashboard.ts", [TYPES, typed("dashboard", "schema.Dashboard", dashboard), ...values].join("\n"));
  const flags = ["--noEmit", "--strict", "--skipLibCheck", "--module", "preserve", "--target", "es2022"];
  execFileSync("node_modules/.bin/tsc", [...flags, "dashboard.ts"], { stdio: "inherit" });
}

function checkLayout() {
  assert.equal(new Set(panels.map((panel) => panel.id)).size, panels.length, "panels share an id");
  const owners = new Map();
  for (const { title, gridPos: { x, y, w, h } } of panels) {
    assert(x + w <= COLUMNS, `"${title}" is too wide`);
    for (let row = y; row < y + h; row++) {
      for (let cell = row * COLUMNS + x; cell < row * COLUMNS + x + w; cell++) {
        assert(!owners.has(cell), `"${title}" overlaps "${owners.get(cell)}"`);
        owners.set(cell, title);
      }
    }
  }
  assert.equal(owners.size, Math.max(...owners.keys()) + 1, "the panels leave a hole");
}

function checkPanel({ title, fieldConfig, targets }) {
  assert(UNITS.includes(fieldConfig.defaults.unit), `"${title}" has no known unit`);
  for (const field of ["refId", "legendFormat"]) {
    const values = new Set(targets.map((target) => target[field]).filter(Boolean));
    assert.equal(values.size, targets.length, `each query of "${title}" needs a ${field} of its own`);
  }
  const variables = dashboard.templating.list.map((variable) => variable.name).concat("__rate_interval");
  for (const [, name] of targets.flatMap((target) => [...target.expr.matchAll(/\$(\w+)/g)])) {
    assert(variables.includes(name), `"${title}" uses the unknown variable ${name}`);
  }
}

checkTypes();
checkLayout();
panels.filter((panel) => panel.type !== "row").forEach(checkPanel);
console.log(`ok  the schema and the layout of ${panels.length} panels and rows`);
