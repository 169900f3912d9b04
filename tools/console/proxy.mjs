// The console through exactly one origin: behind a port mapping, and below a path of nginx.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { connect, createServer } from "node:net";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { ROOT, TLS_FIXTURES, Tab, scratch } from "./harness.mjs";

/** Forwards a port of its own to `url`, as a container's port mapping does. Returns its URL. */
export async function mapPort(url) {
  const listener = createServer((client) => {
    const server = connect(new URL(url).port, "127.0.0.1");
    client.on("error", () => server.destroy()).pipe(server);
    server.on("error", () => client.destroy()).pipe(client);
  });
  await once(listener.listen(0, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${listener.address().port}`;
}

/** Starts nginx with TLS on `port`, and with the directives of `locations`. Returns a function that stops it. */
export async function startNginx(port, locations) {
  const folder = scratch("nginx");
  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${name};`);
  const tls = `ssl_certificate ${TLS_FIXTURES}first.pem; ssl_certificate_key ${TLS_FIXTURES}first.key;`;
  const http = `access_log off; ${paths.join(" ")} server { listen 127.0.0.1:${port} ssl; ${tls} ${locations} }`;
  writeFileSync(join(folder, "nginx.conf"), `daemon off; master_process off; pid pid; events {} http { ${http} }`);
  const child = spawn("/usr/sbin/nginx", ["-p", folder, "-c", "nginx.conf", "-e", "stderr"], { stdio: "inherit" });
  process.on("exit", () => child.kill("SIGKILL"));
  for (let attempt = 0; ; attempt++) {
    const socket = connect(port, "127.0.0.1");
    const error = await once(socket, "connect").then(
      () => void socket.destroy(),
      (error) => error,
    );
    if (!error) return () => child.kill() && once(child, "close");
    if (attempt === 300) throw error;
    await sleep(100);
  }
}

/** Returns the guide's nginx configuration, for the admin port at `admin`. */
export function documentedLocation(admin) {
  const guide = readFileSync(new URL("../../docs/how-to/console.md", import.meta.url), "utf8");
  return guide.match(/```nginx\n([^`]+)```/)[1].replace("http://127.0.0.1:8080", admin);
}

/** Opens a tab that fails its test if it asks for anything that is not below `url`. */
async function openConfined(browser, url) {
  const tab = await Tab.open(browser, "about:blank");
  tab.page.context().on("request", (request) => {
    if (!request.url().startsWith(url)) tab.problems.push(`requested ${request.url()}`);
  });
  await tab.page.goto(url);
  return tab;
}

/** Signs in at `url`, and uploads, previews, downloads and shares objects in a new bucket. */
export async function useThroughOneOrigin(browser, url, { s3 }, Bucket) {
  await s3.createBucket({ Bucket });
  const tab = await (await openConfined(browser, url)).signIn(ROOT);
  await tab.see("Healthy");
  const open = (key) => tab.go(`buckets/${Bucket}/object?key=${encodeURIComponent(key)}`);

  const large = { name: "large.bin", mimeType: "", buffer: randomBytes(9 << 20) };
  await tab.go(`buckets/${Bucket}`);
  await tab.page.locator("[type=file]").setInputFiles(large);
  await tab.see("Uploaded 1 file");
  await tab.click("Close uploads");
  await open(large.name);
  const [download] = await Promise.all([tab.page.waitForEvent("download"), tab.click("Download")]);
  assert.equal(download.suggestedFilename(), large.name);
  assert.ok(large.buffer.equals(readFileSync(await download.path())));

  const Body = '<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"/>';
  await s3.putObject({ Bucket, Key: "a.svg", Body, ContentType: "image/svg+xml" });
  await open("a.svg");
  await tab.page.waitForFunction(() => document.querySelector(".preview img").naturalWidth === 9);

  const recipient = await Tab.open(browser, "about:blank");
  for (const key of ["/a//b", "a/../b", "ä +%2F&?#(1);~41\\<'>.txt"]) {
    const put = async (target) => (await import("./lib/api.js")).s3("PUT", target.object, target.options);
    const options = { body: key, headers: { "content-type": "text/plain; charset=utf-8" } };
    await tab.page.evaluate(put, { object: { bucket: Bucket, key }, options });
    const { Contents } = await s3.listObjectsV2({ Bucket });
    assert.ok(
      Contents.some(({ Key }) => Key === key),
      key,
    );
    await open(key);
    assert.equal(await tab.card("Preview").locator("pre").textContent(), key);
    await tab.click("Share");
    const link = await tab.dialog.getByLabel("Link", { exact: true }).inputValue();
    assert.ok(link.startsWith(url), link);
    assert.equal(await (await recipient.page.goto(link)).text(), key);
  }
  await recipient.close();

  await tab.go("hosts");
  await tab.click("Deep scrub");
  await tab.see("Started a deep scrub");
  await tab.close();
}
