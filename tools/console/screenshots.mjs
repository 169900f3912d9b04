// Saves every page of the console in light, in dark and at a phone's width, for review by eye.

import { randomBytes } from "node:crypto";
import { rmSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";

import { ROOT, Tab, launchBrowser, startServer } from "./harness.mjs";

const VARIANTS = {
  light: { colorScheme: "light", viewport: { width: 1280, height: 800 } },
  dark: { colorScheme: "dark", viewport: { width: 1280, height: 800 } },
  phone: { colorScheme: "light", viewport: { width: 390, height: 800 } },
};

const FIGURE = `<svg xmlns="http://www.w3.org/2000/svg" width="480" height="280">
  <rect width="480" height="280" fill="#cfe8f3"/><circle cx="370" cy="70" r="34" fill="#f6c453"/>
  <path d="M0 280 140 90l110 130 70-70 160 130z" fill="#3c7a6e"/></svg>`;

/** Each page is `[name, route, action before the screenshot]`. */
const STANDALONE_PAGES = [
  ["overview", "overview", (tab) => tab.see(/\d\/s$/, tab.card("Requests").locator(".legend"))],
  ["buckets", "buckets"],
  ["create-bucket", "buckets", (tab) => tab.click("Create bucket")],
  ["objects", "buckets/media?deleted=1"],
  ["undo", "buckets/media", (tab) => tab.click("Undo changes")],
  ["move-folder", "buckets/media", (tab) => tab.click("Move 2025")],
  ["download-folder", "buckets/media", (tab) => tab.click("Download 2025")],
  ["object", "buckets/media/object?key=mountains.svg"],
  ["share", "buckets/media/object?key=notes.md", (tab) => tab.click("Share")],
  ["archived", "buckets/media/object?key=archive.tar"],
  ["history", "buckets/media/history"],
  ["no-history", "buckets/logs/history"],
  ["snapshot", "buckets/media/snapshots/before-cleanup"],
  ["snapshot-object", "buckets/media/snapshots/before-cleanup?key=notes.md"],
  ["restore", "buckets/media/snapshots/before-cleanup", (tab) => tab.click("Restore 2025")],
  [
    "confirm-restore",
    "buckets/media/snapshots/before-cleanup",
    (tab) => tab.click("Restore notes.md").then(() => tab.submit({ "Into bucket": "backups" })),
  ],
  ["delete-bucket", "buckets/media/settings", (tab) => tab.click("Delete bucket")],
  ["settings", "buckets/media/settings"],
  ["rules", "buckets/media/rules"],
  ["lifecycle", "buckets/media/rules", (tab) => tab.click("Edit lifecycle rule")],
  ["ledgers", "ledgers"],
  ["ledger", "ledgers/audit", (tab) => tab.click("Verify entry-2")],
  ["replication", "replication"],
  ["users", "users"],
  ["user", "users/ann"],
  ["group", "groups/editors"],
  ["roles", "roles", (tab) => tab.click("Create role")],
  ["policies", "policies"],
  ["policy", `policies/${encodeURIComponent("arn:aws:iam::aws:policy/AmazonS3ReadOnlyAccess")}`],
  ["check", "check?name=ann", (tab) => tab.save("Request", { Action: "s3:GetObject", Resource: "media/notes.md" })],
  ["keys", "keys"],
  ["hosts", "hosts"],
  ["jobs", "jobs"],
  ["performance", "performance", (tab) => tab.save("CPU profile", { Seconds: "3" })],
  [
    "upload",
    "buckets/backups",
    (tab) =>
      tab.page.locator("[type=file]").setInputFiles({ name: "db.dump", mimeType: "", buffer: randomBytes(9 << 20) }),
  ],
];

const DRIVE_PAGES = [
  ["drives-overview", "overview"],
  ["drives-hosts", "hosts"],
  ["drives-jobs", "jobs"],
];

async function populate({ s3, cli }) {
  const Bucket = "media";
  await s3.createBucket({ Bucket, ObjectLockEnabledForBucket: true });
  for (const name of ["backups", "logs"]) await s3.createBucket({ Bucket: name });
  await cli("remote", "add", "thumbnailer", "http://127.0.0.1:9/events");
  await cli("ledger", "add", "audit");
  await cli("user", "add", "ann", "--can", "read:media,write:logs/app");
  await cli("user", "add", "backup-job", "--can", "all:backups");
  await cli("group", "add", "editors", "--policy", "AmazonS3ReadOnlyAccess");
  await cli("group", "join", "editors", "ann");
  await cli("key", "add", "--root", "--for", "30d", "--description", "Nightly copy");
  const put = (Key, Body, more) => s3.putObject({ Bucket, Key, Body, ...more });
  for (const key of ["2025/a.jpg", "2026/b.jpg", "intro.mp4", "old.pdf"]) await put(key, randomBytes(3_400_000));
  for (let i = 0; i < 2; i++)
    await put("mountains.svg", FIGURE, { ContentType: "image/svg+xml", Tagging: "team=design" });
  await put("notes.md", "# Notes\n\nOriginals are in the folder of their year.\n");
  await put("archive.tar", randomBytes(900_000), { StorageClass: "GLACIER" });
  await cli("snapshot", "create", Bucket, "before-cleanup");
  await cli("snapshot", "schedule", Bucket, "--daily", "7");
  await cli("history", "window", Bucket, "24h");
  const [{ VersionId }] = (await s3.listObjectVersions({ Bucket, Prefix: "intro.mp4" })).Versions;
  await s3.deleteObject({ Bucket, Key: "intro.mp4", VersionId });
  await s3.deleteObject({ Bucket, Key: "old.pdf" });
  for (const i of [1, 2, 3]) await s3.putObject({ Bucket: "audit", Key: `entry-${i}`, Body: `entry ${i}` });
  const Transitions = [{ Days: 90, StorageClass: "GLACIER" }];
  const Rules = [
    { ID: "archive", Status: "Enabled", Filter: { Prefix: "2025/" }, Transitions, Expiration: { Days: 730 } },
  ];
  await s3.putBucketLifecycleConfiguration({ Bucket, LifecycleConfiguration: { Rules } });
  const QueueConfigurations = [
    { Id: "thumbnails", QueueArn: "arn:aws:sqs:us-east-1:000000000000:thumbnailer", Events: ["s3:ObjectCreated:*"] },
  ];
  await s3.putBucketNotificationConfiguration({ Bucket, NotificationConfiguration: { QueueConfigurations } });
}

async function generateLoad({ s3 }, signal) {
  const object = { Bucket: "logs", Key: "app/today.log" };
  const Body = randomBytes(256 << 10);
  while (!signal.aborted) {
    await s3.putObject({ ...object, Body });
    for (let i = 0; i < 2; i++) await (await s3.getObject(object)).Body.transformToByteArray();
    await sleep(40);
  }
}

async function capture(server, pages) {
  for (const [variant, options] of Object.entries(VARIANTS)) {
    const tab = await Tab.open(browser, server.url, options);
    const save = (name) =>
      tab.page.screenshot({ path: join(process.argv[2], `${name}-${variant}.png`), fullPage: true, caret: "initial" });
    await tab.see("Sign in to Stria");
    await save("sign-in");
    await tab.signIn(ROOT);
    for (const [name, route, action] of pages) {
      await tab.go(route);
      await action?.(tab);
      await tab.settle();
      await save(name);
    }
    await tab.close();
  }
}

const browser = await launchBrowser();
const standalone = await startServer({ name: "standalone" });
await populate(standalone);
const finished = new AbortController();
const load = generateLoad(standalone, finished.signal);
await capture(standalone, STANDALONE_PAGES);
finished.abort();
await load;
await standalone.stop();
const drives = await startServer({ name: "drives", drives: 3 });
await capture(drives, DRIVE_PAGES);
await drives.stop();
await browser.close();
rmSync(process.env.STRIA_CONSOLE_DIR, { recursive: true });
