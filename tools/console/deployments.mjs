// The console behind proxies, and on several drives and hosts. Each test starts its own servers.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, afterEach, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { ROOT, Tab, freePorts, launchBrowser, startCluster, startServer } from "./harness.mjs";
import { CLIENT_ID, startProvider } from "./provider.mjs";
import { documentedLocation, mapPort, startNginx, useThroughOneOrigin } from "./proxy.mjs";

const Bucket = "payroll";

describe("deployments", { timeout: 600_000 }, () => {
  let browser;
  const running = [];

  async function start(options) {
    running.push(await startServer({ name: "deployment", ...options }));
    return running.at(-1);
  }

  before(async () => (browser = await launchBrowser()));
  afterEach(() => Promise.all(running.splice(0).map((server) => server.stop())));
  after(() => browser.close());

  it("works through one mapped port", async () => {
    const server = await start();
    await useThroughOneOrigin(browser, await mapPort(server.admin), server, "mapped");
  });

  it("works below a path of nginx, whether or not that rewrites the URL", async () => {
    const [port] = await freePorts(1);
    const origin = `https://proxy.example:${port}`;
    const oidc = [`--oidc-issuer=${await startProvider()}`, `--oidc-client=${CLIENT_ID}`, "--oidc-policy-claim=policy"];
    const options = () => [...oidc, `--console-url=${origin}/stria`];
    const server = await start({ options });
    assert.equal(server.url, `${origin}/stria/console/`);
    const rewriting = `location /other/ { proxy_pass ${server.admin}/; client_max_body_size 0; }`;
    const stopNginx = await startNginx(port, documentedLocation(server.admin) + rewriting);
    try {
      await useThroughOneOrigin(browser, `${origin}/stria`, server, "proxied");
      await useThroughOneOrigin(browser, `${origin}/other/console/`, server, "rewritten");
      const tab = await Tab.open(browser, server.url);
      await tab.click("Continue with single sign-on");
      await tab.see("dana");
      await tab.go("buckets/proxied/object?key=a/../b");
      assert.equal(await tab.card("Preview").locator("pre").textContent(), "a/../b");
      assert.equal((await tab.page.goto(`${origin}/stria/metrics`)).status(), 404);
      await tab.close();
    } finally {
      await stopNginx();
    }
  });

  it("shares links of the S3 port if an option names it", async () => {
    const options = ({ s3Port }) => [`--console-s3-url=http://127.0.0.1:${s3Port}`];
    const server = await start({ options });
    const tab = await (await Tab.open(browser, server.url)).signIn(ROOT);
    await server.s3.createBucket({ Bucket });
    await server.s3.putObject({ Bucket, Key: "a", Body: "shared" });
    await tab.go(`buckets/${Bucket}/object?key=a`);
    await tab.click("Share");
    const link = await tab.dialog.getByLabel("Link", { exact: true }).inputValue();
    assert.ok(link.startsWith(server.endpoint), link);
    assert.equal(await (await fetch(link)).text(), "shared");
    await tab.close();
  });

  it("opens the charts with the past load of all hosts, and names one that is down", async () => {
    running.push(...(await startCluster()));
    const [first, , third] = running;
    const history = async () => (await import("./lib/api.js")).admin("GET", "/history");
    const tab = await (await Tab.open(browser, first.url)).signIn(ROOT);
    await tab.go("jobs");
    await third.s3.createBucket({ Bucket });
    await third.s3.putObject({ Bucket, Key: "a", Body: randomBytes(32 << 20) });
    const hasUpload = ({ points }) => points.some(({ load }) => load?.received_bytes_per_s > 1 << 19);
    for (let attempt = 0; !hasUpload(await tab.page.evaluate(history)); attempt++) {
      assert.ok(attempt < 60, "the history lacks the upload");
      await sleep(1000);
    }
    await running.pop().stop();
    await tab.go("overview");
    await tab.page.reload();
    await tab.see(/MiB\/s/, tab.card("Throughput").locator(".y-axis"));
    await tab.page.getByText("No data from host 3").waitFor({ timeout: 90_000 });
    assert.ok((await tab.card("Requests").locator(".partial").count()) > 0);
    await tab.close();
  });

  it("manages a host with several drives", async () => {
    const server = await start({ drives: 3 });
    const tab = await (await Tab.open(browser, server.url)).signIn(ROOT);
    await tab.see("3 of 3");
    await server.s3.createBucket({ Bucket });
    for (let i = 0; i < 37; i++) await server.s3.putObject({ Bucket, Key: `key${i}`, Body: "1234567890" });
    await tab.see("370 B", tab.card("Largest buckets"));
    await tab.go("buckets");
    await tab.page.getByRole("row", { name: `${Bucket} 37 370 B` }).waitFor();
    await tab.go("jobs");
    await tab.see("deep-scrub");
    await tab.go("performance");
    await tab.see("drive3", tab.card("Drives"));
    await tab.go("hosts");
    await tab.see("drive3", tab.card("Drives"));
    await tab.see("drive3", tab.card("Hosts"));
    await tab.click("Drain", tab.card("Hosts").getByRole("row").last());
    await tab.submit();
    await tab.see("Drained");
    await tab.click("Pause rebalancing");
    await tab.see("Resume rebalancing");
    await tab.go("overview");
    await tab.see("Rebalancing is paused.");
    await server.cli("cluster", "hold", "--for=10m", "--writes");
    await tab.see("The cluster is on hold, so repairs and the changes of clients are paused.");
    await tab.close();
  });
});
