// The console's pages for undelete windows and snapshots. The tests share a server and run in order.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { ROOT, Tab, launchBrowser, startServer } from "./harness.mjs";

const Bucket = "site";
/** The alias of a snapshot with this name is too long to contain it. */
const LONG_NAME = "a".repeat(48);
const ORIGINAL = { "css/main.css": "css", index: "index", "index.bak": "backup" };

let browser, server, root;

const put = (Key, Body, more) => server.s3.putObject({ Bucket, Key, Body, ...more });

/** Returns the bodies of a bucket's objects by key. */
async function contentsOf(name = Bucket) {
  const read = async ({ Key }) => {
    const { Body } = await server.s3.getObject({ Bucket: name, Key });
    return [Key, await Body.transformToString()];
  };
  const { Contents = [] } = await server.s3.listObjectsV2({ Bucket: name });
  return Object.fromEntries(await Promise.all(Contents.map(read)));
}

function historyOf(bucket) {
  return root.page.evaluate(async (name) => (await import("/console/lib/history.js")).loadHistory(name), bucket);
}

async function takeSnapshot(Name) {
  await root.go(`buckets/${Bucket}/history`);
  await root.click("Take snapshot");
  await root.submit({ Name });
  await root.see(Name, root.card("Snapshots"));
}

/** Submits the open dialog, expects the text `preview`, and confirms. */
async function previewAndConfirm(values, preview) {
  await root.submit(values);
  await root.see(preview, root.dialog);
  await root.submit();
}

describe("history in the console", { timeout: 600_000 }, () => {
  before(async () => {
    browser = await launchBrowser();
    server = await startServer({ name: "history" });
    root = await (await Tab.open(browser, server.admin)).signIn(ROOT);
  });

  afterEach(() => assert.deepEqual([...new Set(root?.problems.splice(0))], []));

  after(async () => {
    await browser.close();
    await server?.stop();
  });

  it("gives a new bucket a window, and undoes changes without versioning", async () => {
    await root.go("buckets");
    await root.click("Create bucket");
    await root.submit({ Name: Bucket });
    assert.equal((await historyOf(Bucket)).window.seconds, 86_400);
    await Promise.all(Object.entries(ORIGINAL).map(([key, body]) => put(key, body)));
    // Times are compared in whole seconds.
    await sleep(1100);
    const to = await root.page.evaluate(() => new Date().toLocaleString("sv").replace(" ", "T").replace(/:00$/, ""));
    await sleep(1100);
    await Promise.all([put("index", "bad"), put("added", "bad"), server.s3.deleteObject({ Bucket, Key: "index.bak" })]);

    await root.go("buckets");
    await root.see("2 (11 B)");
    await root.go("overview");
    await root.see("11 B of history");
    await root.go(`buckets/${Bucket}/history`);
    await root.see("by 2 overwritten or deleted objects");
    await root.click("Undo changes");
    await previewAndConfirm({ "Roll back to": to }, "This restores 2 objects and deletes 1 object in site.");
    assert.deepEqual(await contentsOf(), ORIGINAL);
    assert.deepEqual((await historyOf(Bucket)).snapshots, []);
  });

  it("browses a snapshot without offering changes, and downloads from it", async () => {
    await takeSnapshot("good");
    await takeSnapshot(LONG_NAME);
    await Promise.all([...Object.keys(ORIGINAL), "css/added.css"].map((key) => put(key, "bad")));
    for (const name of ["good", LONG_NAME]) {
      await root.go(`buckets/${Bucket}/history`);
      for (const text of [name, "css/"]) await root.main.getByRole("link", { name: text, exact: true }).click();
      await root.see("main.css");
      const labelsOf = (controls) => controls.map((control) => control.ariaLabel ?? control.textContent);
      const labels = await root.main.locator("button, input").evaluateAll(labelsOf);
      assert.deepEqual(labels, ["Restore", "Search by prefix", "Restore main.css", "Download main.css"]);
      await root.main.getByRole("link", { name: "main.css" }).click();
      assert.equal(await root.card("Preview").locator("pre").textContent(), "css");
      const [download] = await Promise.all([root.page.waitForEvent("download"), root.click("Download")]);
      assert.equal(readFileSync(await download.path(), "utf8"), "css");
    }
  });

  it("restores one object and one folder from a snapshot", async () => {
    await root.go(`buckets/${Bucket}/snapshots/good`);
    await root.click("Restore index");
    await previewAndConfirm({}, "This restores 1 object and deletes 0 objects");
    await root.click("Restore css");
    await previewAndConfirm({}, "Delete css/added.css");
    assert.deepEqual(await contentsOf(), { ...ORIGINAL, "index.bak": "bad" });
  });

  it("takes a snapshot of a destination that keeps nothing, and asks before access widens", async () => {
    const copy = { Bucket: "copy" };
    await server.s3.createBucket(copy);
    await server.s3.putObject({ ...copy, Key: "index", Body: "replaced" });
    await server.s3.deletePublicAccessBlock(copy);
    const statement = { Effect: "Allow", Principal: "*", Action: "s3:GetObject", Resource: "arn:aws:s3:::copy/*" };
    await server.s3.putBucketPolicy({ ...copy, Policy: JSON.stringify({ Statement: [statement] }) });
    await root.go(`buckets/${Bucket}/snapshots/good`);
    await root.click("Restore");
    await root.submit({ "Into bucket": "copy" }, { error: /To go on, allow wider access/ });
    await root.click("Restore");
    await previewAndConfirm({ "Into bucket": "copy", "Allow wider access": true }, "Take a snapshot first");
    assert.deepEqual(await contentsOf("copy"), ORIGINAL);
    const [{ name, alias }] = (await historyOf("copy")).snapshots;
    assert.match(name, /^before-undo-/);
    assert.deepEqual(await contentsOf(alias), { index: "replaced" });
  });

  it("reports the grants that a restore withholds", async () => {
    await server.s3.deletePublicAccessBlock({ Bucket });
    await server.s3.deleteBucketOwnershipControls({ Bucket });
    await put("shared", "old", { ACL: "public-read" });
    await takeSnapshot("shared");
    await put("shared", "new");
    await root.click("Restore", root.card("Snapshots").getByRole("row", { name: "shared" }));
    await previewAndConfirm({}, "This restores 1 object");
    await root.see("The ACL grants of 1 object are withheld", root.dialog);
    await root.click("Done");
    assert.equal((await fetch(`${server.endpoint}/${Bucket}/shared`)).status, 403);
  });

  it("changes the window and the schedule, and deletes a snapshot", async () => {
    await root.go(`buckets/${Bucket}/history`);
    await root.click(`Delete ${LONG_NAME}`);
    await root.submit();
    await root.settle();
    await root.save("Undelete window", { Length: "7" });
    await root.see("7 days");
    await root.fill({ Length: "90", Unit: { option: "Minutes" } });
    await root.click("Save", root.card("Undelete window"));
    await root.see("Shorten the undelete window?");
    assert.equal((await historyOf(Bucket)).window.seconds, 7 * 86_400);
    await root.submit();
    await root.save("Schedule", { Daily: "9" });
    await root.fill({ Daily: "7" });
    await root.click("Save", root.card("Schedule"));
    await root.see("Keep fewer snapshots?");
    await root.submit();
    const { window, schedule, snapshots } = await historyOf(Bucket);
    const names = snapshots.filter((snapshot) => !snapshot.is_scheduled).map(({ name }) => name);
    assert.deepEqual([window.seconds, schedule, names], [5400, { hourly: 0, daily: 7, weekly: 0 }, ["good", "shared"]]);
  });

  it("tells a user who may not set a window", async () => {
    await server.cli("user", "add", "ann", "--policy", "AmazonS3FullAccess");
    const createKey = async () => (await import("/console/lib/api.js")).iam("CreateAccessKey", { UserName: "ann" });
    const { AccessKeyId: accessKey, SecretAccessKey: secretKey } = (await root.page.evaluate(createKey)).AccessKey;
    const tab = await (await Tab.open(browser, server.admin)).signIn({ accessKey, secretKey });
    await tab.click("Create bucket");
    await tab.submit({ Name: "mine" });
    await tab.see("its undelete window could not be set");
    await tab.close();
  });

  it("explains why history keeps a bucket, and discards it only with the bucket", async () => {
    const remove = async (withContents, withHistory, outcome) => {
      await root.go(`buckets/${Bucket}/settings`);
      await root.click("Delete bucket");
      const values = {
        "Type the bucket's name": Bucket,
        "Also delete all its objects and versions": withContents,
        "Also delete its snapshots and history": withHistory,
      };
      await root.submit(values, outcome);
    };
    await remove(false, true, { error: /still has objects/ });
    await remove(true, false, { error: /still has snapshots/ });
    assert.deepEqual(await contentsOf("site--good-s3alias"), ORIGINAL);
    await remove(false, true);
    await assert.rejects(server.s3.headBucket({ Bucket }), { name: "NotFound" });
  });
});
