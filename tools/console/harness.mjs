// Starts servers and a browser for the console's tests. `cargo xtask console` sets the environment.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { mkdirSync, readFileSync, rmSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

const { STRIA_BINARY, STRIA_CLIENTS_MODULES, STRIA_CONSOLE_DIR } = process.env;
const require = createRequire(join(STRIA_CLIENTS_MODULES, "package.json"));
const { S3 } = require("@aws-sdk/client-s3");
const { chromium } = require("playwright-core");

const TIMEOUT_MS = 30_000;

/** Peer ports are fixed, so hosts get a loopback address that no other program uses. */
const peerAddress = (host) => `127.77.${(process.pid >> 8) & 255}.${process.pid & 255}:${17000 + host}`;

/** The browser logs error statuses that the console handles, and ignores one header on plain HTTP. */
const EXPECTED_MESSAGES = /the server responded with a status|Opener-Policy header has been ignored/;

export const ROOT = { accessKey: "console-root", secretKey: "console-root-secret" };
export const TLS_FIXTURES = fileURLToPath(new URL("../e2e/fixtures/tls/", import.meta.url));

/** A name that the browser resolves to loopback, but does not treat as a secure context. */
export const LAN_HOST = "nas.example";

/** Returns an empty directory. */
export function scratch(name) {
  const path = join(STRIA_CONSOLE_DIR, name);
  rmSync(path, { recursive: true, force: true });
  mkdirSync(path, { recursive: true });
  return path;
}

export async function freePorts(count) {
  const listeners = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(listeners.map((listener) => once(listener, "listening")));
  const ports = listeners.map((listener) => listener.address().port);
  await Promise.all(listeners.map((listener) => once(listener.close(), "close")));
  return ports;
}

/** Starts a server on one directory, or on `drives` drives. `directory` keeps an earlier store. */
export async function startServer({ name, directory = scratch(name), drives = 0, options = () => [], env = {} }) {
  const [s3Port, adminPort] = await freePorts(2);
  const drivePaths = Array.from({ length: drives }, (_, i) => join(directory, `drive${i + 1}`));
  drivePaths.forEach((path) => mkdirSync(path, { recursive: true }));
  const storage =
    drives > 0
      ? [...drivePaths.map((path) => `--drive=${path}`), "--allow-shared-drives=true", `--node-listen=${peerAddress(0)}`]
      : [`--data=${directory}`];
  const addresses = [`--listen=127.0.0.1:${s3Port}`, `--admin-listen=127.0.0.1:${adminPort}`];
  const resources = ["--cores=2", "--memory=1G", "--pin=false", "--pg-count=16"];
  const rootKey = { STRIA_ROOT_ACCESS_KEY: ROOT.accessKey, STRIA_ROOT_SECRET_KEY: ROOT.secretKey };
  const child = spawn(
    STRIA_BINARY,
    ["serve", ...storage, ...addresses, ...resources, ...options({ s3Port, adminPort })],
    { env: { ...rootKey, ...env } },
  );
  const kill = () => child.kill("SIGKILL");
  process.on("exit", kill);
  const closed = once(child, "close").finally(() => process.off("exit", kill));
  let log = "";
  await new Promise((resolve, reject) => {
    const read = (chunk) => (log += chunk).includes("ready after") && resolve();
    child.stdout.on("data", read);
    child.stderr.on("data", read);
    closed.then(() => reject(new Error(`the server has exited:\n${log}`)), reject);
  });
  const endpoint = log.match(/endpoint +(\S+)/)[1];
  const ca = readFileSync(join(TLS_FIXTURES, "authority.pem"));
  const credentials = { accessKeyId: ROOT.accessKey, secretAccessKey: ROOT.secretKey };
  const s3 = new S3({
    endpoint,
    credentials,
    region: "us-east-1",
    forcePathStyle: true,
    requestHandler: { httpsAgent: { ca } },
  });
  return {
    directory,
    endpoint,
    s3,
    /** The console's URL, as the banner has announced it. */
    url: log.match(/console +(\S+)/)?.[1],
    admin: `http://127.0.0.1:${adminPort}`,
    /** Runs a `stria` command as root. */
    async cli(...words) {
      const variables = {
        AWS_ENDPOINT_URL: endpoint,
        AWS_ACCESS_KEY_ID: ROOT.accessKey,
        AWS_SECRET_ACCESS_KEY: ROOT.secretKey,
      };
      return (await promisify(execFile)(STRIA_BINARY, words, { env: variables })).stdout;
    },
    async stop() {
      s3.destroy();
      child.kill();
      assert.deepEqual(await closed, [0, null], log);
    },
  };
}

/** Starts a cluster of three hosts. */
export function startCluster() {
  const ids = [1, 2, 3];
  const env = { STRIA_CLUSTER_SECRET: randomBytes(32).toString("hex") };
  const options = (id) => [`--node-id=${id}`, `--node-listen=${peerAddress(id)}`, `--seeds=${ids.map(peerAddress)}`];
  return Promise.all(ids.map((id) => startServer({ name: `host${id}`, options: () => options(id), env })));
}

export function launchBrowser() {
  const args = [`--host-resolver-rules=MAP *.example 127.0.0.1`, "--no-proxy-server"];
  return chromium.launch({ executablePath: "/usr/bin/chromium", args });
}

/** One browser tab. It records script errors and violations of the content security policy. */
export class Tab {
  problems = [];

  static async open(browser, url, options = {}) {
    const context = await browser.newContext({ ignoreHTTPSErrors: true, ...options });
    const tab = Object.assign(new Tab(), { page: await context.newPage() });
    context.setDefaultTimeout(TIMEOUT_MS);
    tab.page.on("pageerror", (error) => tab.problems.push(error.stack));
    tab.page.on("console", (message) => {
      if (message.type() === "error" && !EXPECTED_MESSAGES.test(message.text())) tab.problems.push(message.text());
    });
    await tab.page.goto(url);
    return tab;
  }

  get main() {
    return this.page.locator("main");
  }

  get dialog() {
    return this.page.locator("dialog[open]").last();
  }

  card(name) {
    return this.page.getByRole("region", { name, exact: true });
  }

  click(name, scope = this.page) {
    return scope.getByRole("button", { name, exact: true }).click();
  }

  see(text, scope = this.page) {
    return scope.getByText(text).first().waitFor();
  }

  /** Fills controls by their labels. */
  async fill(values, scope = this.page) {
    for (const [label, value] of Object.entries(values)) {
      const control = scope.getByLabel(label, { exact: true }).first();
      if (typeof value === "boolean") await control.setChecked(value);
      else if (value.option) await control.selectOption(value.option);
      else await control.fill(value);
    }
  }

  /** Fills and submits the open dialog, and waits until it closes, or shows `error`. */
  async submit(values = {}, { error } = {}) {
    const dialog = await this.dialog.elementHandle();
    await this.fill(values, this.dialog);
    await this.dialog.locator("[type=submit]").click();
    const outcome = await this.page.waitForFunction(
      (element) => (element.open ? element.querySelector("[role=alert]")?.textContent : "closed"),
      dialog,
    );
    assert.match(await outcome.jsonValue(), error ?? /^closed$/);
    if (error) await this.page.keyboard.press("Escape");
  }

  /** Fills and submits the form in a card, and waits until it has succeeded. */
  async save(name, values) {
    await this.fill(values, this.card(name));
    await this.card(name).locator("[type=submit]").click();
    await this.settle();
    assert.deepEqual(await this.card(name).getByRole("alert").allTextContents(), []);
  }

  /** Waits until nothing is loading. */
  settle() {
    return this.page.waitForFunction(() => !document.querySelector("[aria-busy]"));
  }

  async go(route) {
    await this.page.evaluate((hash) => {
      if (location.hash === hash) return dispatchEvent(new Event("hashchange"));
      location.hash = hash;
      return new Promise((resolve) => addEventListener("hashchange", () => resolve(), { once: true }));
    }, `#/${route}`);
    await this.settle();
  }

  async signIn({ accessKey, secretKey }) {
    await this.fill({ "Access key": accessKey, "Secret key": secretKey });
    await this.page.keyboard.press("Enter");
    await this.page.locator(".sidebar").waitFor();
    return this;
  }

  async close() {
    await this.page.context().close();
    assert.deepEqual(this.problems, []);
  }
}
