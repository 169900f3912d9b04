// Checks the console's scripts with TypeScript, against the types of the OpenAPI document.

import { execFileSync } from "node:child_process";
import { cpSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

const { STRIA_CLIENTS_MODULES, STRIA_CONSOLE_DIR } = process.env;
const top = fileURLToPath(new URL("../..", import.meta.url));
const copy = `${STRIA_CONSOLE_DIR}-types`;
const run = (program, ...args) =>
  execFileSync(join(STRIA_CLIENTS_MODULES, "node_modules/.bin", program), args, { cwd: copy, stdio: "inherit" });

const compilerOptions = {
  checkJs: true,
  noEmit: true,
  target: "es2024",
  module: "preserve",
  lib: ["es2024", "dom", "dom.iterable", "dom.asynciterable"],
  types: [],
};

rmSync(copy, { recursive: true, force: true });
cpSync(join(top, "src/console"), copy, { recursive: true });
writeFileSync(join(copy, "tsconfig.json"), JSON.stringify({ compilerOptions }));
run("openapi-typescript", join(top, "docs/reference/openapi.json"), "--output", "openapi.d.ts");
run("tsc");
