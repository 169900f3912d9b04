// The console's main flows, in headless Chromium under the server's own content security policy.
//
// The AWS SDK and the `stria` commands check what the console has done. The tests share a server
// and run in order, after those of deployments.mjs and history.mjs.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { createHash, createHmac, randomBytes } from "node:crypto";
import { readFileSync, rmSync, writeFileSync } from "node:fs";
import { get } from "node:http";
import { hostname } from "node:os";
import { join } from "node:path";
import { after, afterEach, before, describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import "./deployments.mjs";
import "./history.mjs";
import { LAN_HOST, ROOT, TLS_FIXTURES, Tab, launchBrowser, scratch, startServer } from "./harness.mjs";
import { CLIENT_ID, startProvider } from "./provider.mjs";

const Bucket = "payroll";
const textFile = (name, text, mimeType = "text/plain") => ({ name, mimeType, buffer: Buffer.from(text) });
const objectRoute = (key, bucket = Bucket) => `buckets/${bucket}/object?key=${encodeURIComponent(key)}`;

let browser, server, root;

const read = async (Key) => (await server.s3.getObject({ Bucket, Key })).Body.transformToString();
const keys = async (Prefix) =>
  ((await server.s3.listObjectsV2({ Bucket, Prefix })).Contents ?? []).map(({ Key }) => Key);

async function upload(tab, files, outcome) {
  await tab.page.locator("[type=file]").setInputFiles(files);
  await tab.see(outcome, tab.card("Uploads"));
  await tab.click("Close uploads");
  await tab.settle();
}

async function createUser(name, values = {}) {
  await root.go("users");
  await root.click("Create user");
  await root.submit({ Name: name, ...values });
  const value = (label) => root.dialog.getByLabel(label, { exact: true }).inputValue();
  const credentials = { accessKey: await value("Access key"), secretKey: await value("Secret key") };
  await root.click("Done");
  return credentials;
}

/** Calls IAM as root through the console's own client, to set up what it has no forms for. */
function iam(action, parameters) {
  const call = async ([name, values]) => (await import("/console/lib/api.js")).iam(name, values);
  return root.page.evaluate(call, [action, parameters]);
}

describe("console", { timeout: 600_000 }, () => {
  before(async () => {
    browser = await launchBrowser();
    server = await startServer({ name: "standalone" });
    root = await Tab.open(browser, server.admin);
  });

  afterEach(() => assert.deepEqual([...new Set(root?.problems.splice(0))], []));

  after(async () => {
    await browser.close();
    await server?.stop();
    rmSync(process.env.STRIA_CONSOLE_DIR, { recursive: true });
  });

  it("signs in by keyboard, and stores no secret key", async () => {
    assert.equal(root.page.url(), server.url);
    await root.see("Sign in to Stria");
    for (const text of [ROOT.accessKey, "\t", "wrong-secret", "\n"]) {
      await (text === "\t" ? root.page.keyboard.press("Tab") : root.page.keyboard.type(text));
    }
    await root.see("The access key or the secret key is wrong.");
    await root.signIn(ROOT);
    await root.page.reload();
    await root.see("Nothing needs attention.");
    const stored = await root.page.evaluate(() => JSON.stringify([sessionStorage, localStorage, document.cookie]));
    assert.ok(stored.includes(ROOT.accessKey) && !stored.includes(ROOT.secretKey));
  });

  it("computes SHA-256 and HMAC like Node.js", async () => {
    const inputs = Array.from({ length: 200 }, (_, length) => "x".repeat(length));
    const computed = await root.page.evaluate(async (texts) => {
      const { hmac, sha256, toHex } = await import("/console/lib/sha256.js");
      return texts.map((text) => toHex(sha256(text)) + toHex(hmac(text, text)));
    }, inputs);
    const expected = (text) =>
      createHash("sha256").update(text).digest("hex") + createHmac("sha256", text).update(text).digest("hex");
    assert.deepEqual(computed, inputs.map(expected));
  });

  it("creates a bucket by keyboard, and uploads by picker, by drop and in parts", async () => {
    await root.go("buckets");
    await root.page.keyboard.press("Tab");
    await root.page.keyboard.press("Enter");
    await root.page.keyboard.type(Bucket);
    for (const key of ["Tab", "Space", "Enter"]) await root.page.keyboard.press(key);
    await root.see("Nothing here yet");
    assert.equal((await server.s3.getBucketVersioning({ Bucket })).Status, "Enabled");

    const [large, folder] = [randomBytes(17 << 20), scratch("files")];
    writeFileSync(join(folder, "large.bin"), large);
    await upload(root, join(folder, "large.bin"), "Uploaded 1 file");
    const stored = await server.s3.getObject({ Bucket, Key: "large.bin" });
    assert.match(stored.ETag, /-3"$/);
    assert.ok(large.equals(await stored.Body.transformToByteArray()));
    await upload(root, [textFile("salaries.txt", "first"), textFile("ä +%&?#(1).txt", "odd")], "Uploaded 2 files");
    assert.equal(await read("ä +%&?#(1).txt"), "odd");

    const dropped = join(scratch("files/reports"), "q3.txt");
    writeFileSync(dropped, "dropped");
    const devtools = await root.page.context().newCDPSession(root.page);
    const data = { items: [], files: [join(folder, "reports")], dragOperationsMask: 1 };
    for (const type of ["dragEnter", "dragOver", "drop"])
      await devtools.send("Input.dispatchDragEvent", { type, x: 600, y: 300, data });
    await root.see("Uploaded 1 file");
    await root.click("Close uploads");
    assert.equal(await read("reports/q3.txt"), "dropped");
  });

  it("searches by prefix, pages, and deletes a folder", async () => {
    await Promise.all(
      Array.from({ length: 205 }, (_, i) => server.s3.putObject({ Bucket, Key: `logs/${1000 + i}`, Body: "x" })),
    );
    await root.go(`buckets/${Bucket}?prefix=logs/`);
    await root.click("Load more");
    await root.see("1204");
    await root.fill({ "Search by prefix": "120" });
    await root.page.getByRole("link", { name: "1000" }).waitFor({ state: "detached" });
    assert.equal(await root.page.locator("tbody tr").count(), 5);
    await root.go(`buckets/${Bucket}`);
    await root.fill({ "Select logs": true });
    await root.click("Delete");
    await root.submit();
    assert.deepEqual(await keys(), ["large.bin", "reports/q3.txt", "salaries.txt", "ä +%&?#(1).txt"]);
  });

  it("previews, downloads, shares and tags an object", async () => {
    const Key = "ä +%&?#(1).txt";
    await root.go(objectRoute(Key));
    assert.equal(await root.card("Preview").locator("pre").textContent(), "odd");
    const [download] = await Promise.all([root.page.waitForEvent("download"), root.click("Download")]);
    assert.equal(readFileSync(await download.path(), "utf8"), "odd");
    await root.click("Share");
    assert.equal(await (await fetch(await root.dialog.getByLabel("Link", { exact: true }).inputValue())).text(), "odd");
    await root.page.keyboard.press("Escape");
    await root.click("Add tag");
    await root.save("Tags", { "Tag key": "team", "Tag value": "a b" });
    assert.deepEqual((await server.s3.getObjectTagging({ Bucket, Key })).TagSet, [{ Key: "team", Value: "a b" }]);
  });

  it("makes an old version current, and undeletes an object", async () => {
    const object = { Bucket, Key: "salaries.txt" };
    await server.s3.putObject({ ...object, Body: "secret", ServerSideEncryption: "AES256" });
    await server.s3.putObject({ ...object, Body: "third" });
    await root.go(objectRoute(object.Key));
    await root.click("Make current", root.card("Versions").getByRole("row", { name: "6 B" }));
    await root.settle();
    assert.equal((await server.s3.headObject(object)).ServerSideEncryption, "AES256");
    await root.go(objectRoute("salaries.txt"));
    await root.click("Delete");
    await root.submit();
    assert.deepEqual(await keys("sal"), []);
    await root.go(`buckets/${Bucket}?prefix=sal&deleted=1`);
    await root.click("Undelete");
    await root.see("Restored salaries.txt");
    assert.equal(await read("salaries.txt"), "secret");
  });

  it("rolls a folder back to an earlier time", async () => {
    const put = (name, Body) => server.s3.putObject({ Bucket, Key: `site/${name}`, Body });
    await Promise.all(["changed", "deleted", "kept"].map((name) => put(name, "good")));
    const to = await root.page.evaluate(() => new Date().toLocaleString("sv").replace(" ", "T").replace(/:00$/, ""));
    // Times are compared in whole seconds.
    await sleep(1100);
    await Promise.all([put("changed", "bad"), put("added", "bad")]);
    await server.s3.deleteObject({ Bucket, Key: "site/deleted" });
    await root.go(`buckets/${Bucket}?prefix=site/`);
    await root.click("Undo changes");
    await root.submit({ "Roll back to": to });
    await root.see("This restores 2 objects and deletes 1 object in payroll.");
    assert.equal(await read("site/changed"), "bad");
    await root.submit();
    assert.deepEqual(await keys("site/"), ["site/changed", "site/deleted", "site/kept"]);
    assert.deepEqual(await Promise.all((await keys("site/")).map(read)), ["good", "good", "good"]);
  });

  it("moves a folder without overwriting, and downloads it as an archive", async () => {
    const long = `sub/${"ü".repeat(100)}.txt`;
    await server.s3.putObject({ Bucket, Key: `old/${long}`, Body: "long", ServerSideEncryption: "AES256" });
    await server.s3.putObject({ Bucket, Key: "old/kept", Body: "packed", ContentEncoding: "gzip" });
    await root.go(`buckets/${Bucket}?prefix=ol`);
    await root.click("Move old");
    await root.submit({ "New path": "site" }, { error: /site\/kept exists already/ });
    assert.equal(await read("site/kept"), "good");
    await root.click("Move old");
    await root.submit({ "New path": "new" });
    assert.deepEqual([await keys("old/"), await keys("new/")], [[], ["new/kept", `new/${long}`]]);
    assert.equal((await server.s3.headObject({ Bucket, Key: `new/${long}` })).ServerSideEncryption, "AES256");

    await root.page.evaluate(async (bucket) => {
      const { s3 } = await import("/console/lib/api.js");
      await s3("PUT", { bucket, key: "new/../escape" }, { body: "dots" });
    }, Bucket);
    await root.go(`buckets/${Bucket}?prefix=ne`);
    await root.click("Download new");
    const [download] = await Promise.all([root.page.waitForEvent("download"), root.submit()]);
    const cwd = scratch("unpacked");
    execFileSync("tar", ["xf", await download.path()], { cwd });
    const contents = [long, "kept", "%2e./escape"].map((name) => readFileSync(join(cwd, "new", name), "utf8"));
    assert.deepEqual(contents, ["long", "packed", "dots"]);
  });

  it("never runs the content or the name of an object", async () => {
    const script = "<script>top.document.title = 'owned'</script>";
    const name = "<img src=x onerror=alert(1)>.html";
    const image = `<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9">${script}</svg>`;
    await server.s3.putObject({ Bucket, Key: name, Body: script, ContentType: "text/html" });
    await server.s3.putObject({ Bucket, Key: "a.svg", Body: image, ContentType: "image/svg+xml" });
    await root.go(objectRoute(name));
    assert.equal(await root.card("Preview").locator("pre").textContent(), script);
    assert.equal(await root.page.title(), `${name} · Stria`);
    await root.go(objectRoute("a.svg"));
    await root.page.waitForFunction(() => document.querySelector(".preview img").naturalWidth === 9);
    assert.equal(await root.page.title(), "a.svg · Stria");

    const linkTo = async (target) => (await import("/console/lib/api.js")).presignedUrl(target, 60);
    const link = (key) => root.page.evaluate(linkTo, { bucket: Bucket, key });
    for (const key of [name, "a.svg"]) {
      const visit = root.page.evaluate((url) => location.assign(url), await link(key));
      await Promise.all([root.page.waitForEvent("download"), visit]);
    }
    await server.s3.putObject({ Bucket, Key: "a.js", Body: "top.owned = 1", ContentType: "text/javascript" });
    await assert.rejects(root.page.evaluate((url) => import(url), await link("a.js")));
    assert.match(root.problems.splice(0).join(), /MIME type/);

    await assert.rejects(
      root.page.evaluate(() => (document.body.innerHTML = "<b>")),
      /TrustedHTML/,
    );
    await assert.rejects(root.page.evaluate((host) => fetch(`http://${host}/`), LAN_HOST));
    assert.match(root.problems.splice(0).join(), /Content Security Policy/);
  });

  it("addresses a key with dot segments, not the key that they lead to", async () => {
    const Key = "reports/../salaries.txt";
    await root.page.evaluate(
      async (target) => (await import("/console/lib/api.js")).s3("PUT", target, { body: "dots" }),
      { bucket: Bucket, key: Key },
    );
    assert.deepEqual(await keys("reports/."), [Key]);
    await root.go(objectRoute(Key));
    assert.equal(await root.card("Preview").locator("pre").textContent(), "dots");
  });

  it("saves bucket settings, and locks an object", async () => {
    await root.go(`buckets/${Bucket}/settings`);
    await root.save("Default encryption", { Method: { option: "AES256" } });
    const { Rules } = (await server.s3.getBucketEncryption({ Bucket })).ServerSideEncryptionConfiguration;
    assert.equal(Rules[0].ApplyServerSideEncryptionByDefault.SSEAlgorithm, "AES256");
    await root.save("Quota", { "Size in GiB": "2" });
    assert.match(await server.cli("quota", "list", "--json"), /2147483648/);
    await root.save("Block public access", { "Reject new public policies": false });
    await root.click("Insert public read access");
    await root.save("Bucket policy", {});
    assert.match((await server.s3.getBucketPolicy({ Bucket })).Policy, /s3:GetObject/);
    await root.save("Bucket policy", { "Policy document": "" });
    await root.click("Enable object lock");
    await root.submit();

    const object = { Bucket, Key: "salaries.txt" };
    await root.go(objectRoute(object.Key));
    await root.click("Place hold");
    await root.see("Release hold");
    await root.click("Edit retention");
    await root.submit({ "Retain until": "2099-06-15T12:00" });
    const head = await server.s3.headObject(object);
    const lock = [head.ObjectLockLegalHoldStatus, head.ObjectLockMode, head.ObjectLockRetainUntilDate.getFullYear()];
    assert.deepEqual(lock, ["ON", "GOVERNANCE", 2099]);
    await root.click("Delete version", root.card("Versions").getByRole("row", { name: "Current" }).first());
    await root.submit({}, { error: /denied|lock|hold/i });
  });

  it("restores an archived object", async () => {
    await server.s3.putObject({ Bucket, Key: "cold.txt", Body: "thawed", StorageClass: "GLACIER" });
    await root.go(objectRoute("cold.txt"));
    await root.click("Restore");
    await root.submit();
    await root.see("Restored until");
    await root.see("thawed");
  });

  it("aborts a canceled upload, and deletes a bucket with its versions", async () => {
    const target = { Bucket: "scratch" };
    await server.s3.createBucket({ ...target, ObjectLockEnabledForBucket: true });
    await server.s3.putObject({ ...target, Key: "a", Body: "x" });
    await server.s3.deleteObject({ ...target, Key: "a" });
    await root.go("buckets/scratch");
    // The parts never get a response.
    await root.page.route(/partNumber=/, () => {});
    const sent = root.page.waitForRequest(/partNumber=/);
    await root.page.locator("[type=file]").setInputFiles(join(process.env.STRIA_CONSOLE_DIR, "files/large.bin"));
    await sent;
    await root.click("Cancel large.bin");
    await root.see("Canceled");
    await root.page.unrouteAll();
    await root.click("Close uploads");
    assert.equal((await server.s3.listMultipartUploads(target)).Uploads, undefined);

    await root.go("buckets/scratch/settings");
    await root.click("Delete bucket");
    await root.submit({ "Type the bucket's name": "scratch", "Also delete all its objects and versions": true });
    await assert.rejects(server.s3.headBucket(target), { name: "NotFound" });
  });

  it("edits rules, and keeps what its forms do not show", async () => {
    const Filter = { And: { Prefix: "tmp/", Tags: [{ Key: "a", Value: "b" }], ObjectSizeGreaterThan: 5 } };
    const rule = { ID: "old", Status: "Enabled", Filter, Expiration: { Days: 90 } };
    await server.s3.putBucketLifecycleConfiguration({ Bucket, LifecycleConfiguration: { Rules: [rule] } });
    await server.s3.createBucket({ Bucket: "copy", ObjectLockEnabledForBucket: true });
    await root.go("replication");
    await root.click("Add remote");
    await root.submit({ Name: "hook", URL: "http://127.0.0.1:9/events" });
    await root.go(`buckets/${Bucket}/rules`);
    await root.click("Edit lifecycle rule");
    await root.submit({ "Move after days": "30", "To storage class": { option: "GLACIER" } });
    const Transitions = [{ Days: 30, StorageClass: "GLACIER" }];
    assert.deepEqual((await server.s3.getBucketLifecycleConfiguration({ Bucket })).Rules, [{ ...rule, Transitions }]);

    await root.click("Add rule", root.card("CORS"));
    await root.submit({ Origins: "https://app.example.com" });
    assert.deepEqual((await server.s3.getBucketCors({ Bucket })).CORSRules[0].AllowedOrigins, [
      "https://app.example.com",
    ]);
    await root.click("Add rule", root.card("Replication"));
    await root.submit({ Name: "mirror", "Destination bucket": "copy" });
    await root.click("Add rule", root.card("Notifications"));
    await root.submit({ Name: "new", Suffix: ".txt" });
    await server.s3.putObject({ Bucket, Key: "event.txt", Body: "x" });
    await root.go("replication");
    await root.see("copy", root.card("Queues"));
    await root.page.getByRole("row", { name: /hook.* 1 / }).waitFor();
    await root.go("overview");
    await root.see("The remote hook is down.");
    await server.cli("remote", "pause", "hook");
    await root.page.reload();
    await root.see("The remote hook is paused.");
    await server.cli("remote", "resume", "hook");
  });

  it("creates a restricted user, explains its access, and deletes it", async () => {
    const ann = await createUser("ann", { "Bucket or folder": `${Bucket}/reports` });
    // The commands can revoke only a permission whose statements equal their own.
    await server.cli("user", "disallow", "ann", "read:payroll/reports");
    await root.go("users/ann");
    await root.click("Grant bucket access");
    await root.submit({ "Bucket or folder": `${Bucket}/reports` });
    await root.go("groups");
    await root.click("Create group");
    await root.submit({ Name: "writers", "Bucket or folder": `${Bucket}/inbox`, Access: { option: "all" } });
    await server.cli("group", "disallow", "writers", "all:payroll/inbox");
    await server.cli("group", "allow", "writers", "all:payroll/inbox");
    await root.go("policies");
    await root.click("Create policy");
    const deny = { Version: "2012-10-17", Statement: { Effect: "Deny", Action: "s3:DeleteObject", Resource: "*" } };
    await root.submit({ Name: "keep", "Policy document": JSON.stringify(deny) });
    await root.go("users/ann");
    await root.click("Add to group");
    await root.submit();
    await root.click("Attach policy");
    await root.submit({ Policy: { option: "keep" } });
    await root.click("Check access");
    for (const [Action, Resource, answer] of [
      ["s3:PutObject", "payroll/inbox/a", "The policy “can” of the group writers allows it"],
      ["s3:DeleteObject", "payroll/inbox/a", "The policy “keep” of the user ann denies it"],
      ["s3:GetObject", "payroll/salaries.txt", "No policy allows it."],
    ]) {
      await root.save("Request", { Action, Resource });
      await root.see(answer);
    }

    const tab = await (await Tab.open(browser, server.url)).signIn(ann);
    await tab.fill({ "Bucket or folder": `${Bucket}/reports` });
    await tab.click("Open");
    await tab.see("q3.txt");
    await upload(tab, textFile("no.txt", "x"), "1 failed");
    await tab.go(`buckets/${Bucket}?prefix=inbox/`);
    await upload(tab, textFile("yes.txt", "x"), "Uploaded 1 file");
    assert.deepEqual([await keys("reports/n"), await keys("inbox/")], [[], ["inbox/yes.txt"]]);
    await root.go("users/ann");
    await root.click("Delete");
    await root.submit();
    await tab.page.getByRole("link", { name: "Settings" }).click();
    await tab.see("Your credentials are no longer valid.");
    await tab.close();

    await root.go("policies");
    await root.main.getByRole("link", { name: "keep" }).click();
    await root.save("Statements", { "Policy document": JSON.stringify(deny).replace("Delete", "Put") });
    assert.match(await server.cli("policy", "show", "keep"), /s3:PutObject/);
    await root.click("Delete");
    await root.submit();
  });

  it("verifies ledger proofs, and rejects forged ones", async () => {
    await root.go("ledgers");
    await root.click("Create ledger");
    await root.submit({ Name: "audit" });
    for (let i = 0; i < 7; i++) await server.s3.putObject({ Bucket: "audit", Key: `entry ${i}`, Body: `${i}` });
    await root.go("ledgers");
    assert.deepEqual(await root.page.locator("tbody a").allTextContents(), ["audit"]);
    await root.go("ledgers/audit");
    for (const i of [0, 3, 5, 6]) {
      await root.click(`Verify entry ${i}`);
      await root.see(`Verified. Entry ${i} is in the tree of 7 entries`);
    }
    const forgeries = [
      [(proof) => proof.proof.reverse(), "The proof does not lead"],
      [
        (proof) => (proof.checkpoint = proof.checkpoint.replace("\n\n", "\nforged\n\n")),
        "has not signed the checkpoint",
      ],
    ];
    for (const [forge, answer] of forgeries) {
      const tamper = async (route) => {
        const response = await route.fetch();
        const json = await response.json();
        forge(json);
        await route.fulfill({ response, json });
      };
      await root.page.route("**/verify/**", tamper, { times: 1 });
      await root.click("Verify entry 3");
      await root.see(answer);
    }
  });

  it("shows traffic, per-core load and a flame graph, and starts a scrub", async () => {
    let isLoaded = true;
    const load = (async () => {
      while (isLoaded) await server.s3.listObjectVersions({ Bucket });
    })();
    try {
      await root.go("performance");
      await root.save("CPU profile", { Seconds: "1" });
      await root.page.locator(".flame .callees button").first().click();
      await root.click("Reset zoom");
      await root.see("ListObjectVersions", root.card("Operations"));
      await root.see(/\d%/, root.card("Cores"));
      await root.go("overview");
      await root.see(/^[1-9][\d.,]*\/s$/, root.card("Requests").locator(".legend"));
      await root.see(/ ms$/, root.card("Time to first byte").locator(".legend"));
    } finally {
      isLoaded = false;
      await load;
    }
    await root.go("hosts");
    await root.see("on cores 0–1", root.card("Drives"));
    await root.see(`${hostname()}:/`, root.card("Drives"));
    await root.click("Deep scrub");
    await root.see("Started a deep scrub");
  });

  it("shows the system pages to a user who may view the cluster", async () => {
    const credentials = await createUser("viewer");
    const Statement = { Effect: "Allow", Action: "stria:ViewCluster", Resource: "arn:stria:stria:::cluster" };
    const PolicyDocument = JSON.stringify({ Version: "2012-10-17", Statement });
    await iam("PutUserPolicy", { UserName: "viewer", PolicyName: "view", PolicyDocument });
    const tab = await (await Tab.open(browser, server.url)).signIn(credentials);
    await tab.go("performance");
    await tab.see(/\d%/, tab.card("Cores"));
    // The page also opens under its alias.
    await tab.go("nodes");
    await tab.click("Deep scrub");
    await tab.see(/needs stria:ManageCluster/);
  });

  it("shows nothing to a user without permissions, and lets it change nothing", async () => {
    const tab = await (await Tab.open(browser, server.url)).signIn(await createUser("nobody"));
    const state = async () => [
      await keys(),
      (await server.s3.listBuckets()).Buckets,
      await server.cli("user", "list"),
      await server.cli("remote", "list", "--json").then((text) => text.includes("mine")),
    ];
    const stateBefore = await state();
    assert.deepEqual(await tab.page.locator("[data-page]").allTextContents(), ["Buckets", "Ledgers", "My access keys"]);
    // Even if the user makes the console believe that it is root, the server refuses.
    await tab.page.evaluate(async () => ((await import("/console/lib/session.js")).session.access.operator = true));
    const pages = [
      "overview",
      "buckets",
      "ledgers",
      "ledgers/audit",
      "replication",
      "users",
      "groups",
      "groups/writers",
      "roles",
      "policies",
      "hosts",
      "performance",
    ];
    const bucketPages = ["", "/history", "/snapshots/any", "/settings", "/rules", "/object?key=salaries.txt"].map(
      (path) => `buckets/${Bucket}${path}`,
    );
    for (const route of [...pages, ...bucketPages]) {
      await tab.go(route);
      assert.match(await tab.main.innerText(), /Access denied|You may not list buckets/, route);
      assert.equal(await tab.main.locator("table, .tile, .facts, pre").count(), 0, route);
    }

    const error = /denied|not authorized|caller needs/i;
    await tab.go(objectRoute("salaries.txt"));
    await tab.click("Delete");
    await tab.submit({}, { error });
    await tab.go(`buckets/${Bucket}`);
    await upload(tab, textFile("mine.txt", "x"), "1 failed");
    for (const [route, action, values] of [
      ["buckets", "Create bucket", { Name: "mine" }],
      ["ledgers", "Create ledger", { Name: "mine" }],
      ["users", "Create user", { Name: "mine" }],
      ["users/nobody", "Delete", {}],
      ["replication", "Add remote", { Name: "mine", URL: "https://example.com" }],
    ]) {
      await tab.go(route);
      await tab.click(action);
      await tab.submit(values, { error });
    }
    const scrub = async () => (await import("/console/lib/api.js")).admin("POST", "/scrub/deep");
    await assert.rejects(tab.page.evaluate(scrub), /needs stria:ManageCluster/);
    assert.deepEqual(await state(), stateBefore);
    await tab.close();
  });

  it("opens the S3 port and the admin API to no other site", async () => {
    const headers = { origin: server.admin, "access-control-request-method": "GET" };
    for (const url of [`${server.endpoint}/copy`, `${server.url}s3/copy`, `${server.url}admin/health`]) {
      const preflight = await fetch(url, { method: "OPTIONS", headers });
      assert.equal(preflight.headers.get("access-control-allow-origin"), null, url);
    }
    const rebound = (path) =>
      new Promise((resolve) => get(server.admin + path, { headers: { host: "evil.example" } }, resolve));
    assert.equal((await rebound("/metrics")).resume().statusCode, 421);
  });

  it("works on a phone, over plain HTTP without WebCrypto", async () => {
    const viewport = { width: 390, height: 800 };
    const tab = await Tab.open(browser, server.url.replace("127.0.0.1", LAN_HOST), { viewport, hasTouch: true });
    await tab.see("This connection is not encrypted.");
    assert.equal(await tab.page.evaluate(() => typeof crypto.subtle), "undefined");
    await tab.signIn(ROOT);
    await tab.see("Healthy");
    await tab.click("Menu");
    await tab.page.getByRole("link", { name: "Buckets", exact: true }).click();
    await tab.page.getByRole("link", { name: Bucket }).click();
    await upload(tab, textFile("phone.txt", "from a phone"), "Uploaded 1 file");
    assert.equal(await read("phone.txt"), "from a phone");
    for (const route of [
      "overview",
      "hosts",
      "users/nobody",
      `buckets/${Bucket}/rules`,
      objectRoute("salaries.txt"),
      "ledgers/audit",
    ]) {
      await tab.go(route);
      assert.equal(await tab.page.evaluate(() => document.documentElement.scrollWidth), viewport.width, route);
    }
    await tab.click("Verify entry 3");
    await tab.see("Partly verified.");
    await tab.close();
  });

  it("signs in with OpenID Connect, over HTTPS", async () => {
    const issuer = await startProvider();
    const provider = await iam("CreateOpenIDConnectProvider", { Url: issuer, "ClientIDList.member.1": CLIENT_ID });
    const Statement = {
      Effect: "Allow",
      Action: "sts:AssumeRoleWithWebIdentity",
      Principal: { Federated: provider.OpenIDConnectProviderArn },
    };
    await root.go("roles");
    await root.click("Create role");
    await root.submit({
      Name: "staff",
      "Bucket or folder": "audit",
      "Trust policy": JSON.stringify({ Version: "2012-10-17", Statement }),
    });
    const { Role } = await iam("GetRole", { RoleName: "staff" });
    await root.click("Sign out");
    await root.see("Sign in to Stria");
    assert.equal(await root.page.evaluate(() => sessionStorage.length), 0);

    await server.stop();
    const oidc = [`--oidc-issuer=${issuer}`, `--oidc-client=${CLIENT_ID}`, `--console-oidc-role=${Role.Arn}`];
    const tls = [`--tls-cert=${TLS_FIXTURES}first.pem`, `--tls-key=${TLS_FIXTURES}first.key`];
    server = await startServer({ directory: server.directory, options: () => [...oidc, ...tls] });
    assert.equal((await fetch(`${server.admin}/health`)).status, 200);
    const tab = await Tab.open(browser, server.admin);
    assert.ok(server.url.startsWith("https://") && tab.page.url() === server.url);
    await tab.page.goto(`${server.url}?code=planted&state=planted`);
    await tab.see("This sign-in was not started in this tab.");
    await tab.click("Continue with single sign-on");
    await tab.see("dana");
    await tab.see("You may not list buckets.");
    await tab.go(objectRoute("entry 3", "audit"));
    assert.equal(await tab.card("Preview").locator("pre").textContent(), "3");

    // Another host name may reach the port over TLS, but is not trusted as local.
    const response = await tab.page.goto(new URL("/scrub", server.url.replace("127.0.0.1", LAN_HOST)).href);
    assert.equal(response.status(), 403);
    await tab.close();
  });
});
