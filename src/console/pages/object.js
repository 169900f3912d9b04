// One object: preview, share links, versions, tags, locks and restoration from an archive.
//
// An object never becomes a document of this origin. It is shown as text, or in an image or media
// element, where browsers run no scripts and load no other resources.

import { encodeKey, getConfig, presignedUrl, putConfig, s3, s3Request, unless } from "../lib/api.js";
import { fill, h, navigate, sleep } from "../lib/dom.js";
import {
  checkbox,
  confirmDialog,
  field,
  fieldRow,
  form,
  formDialog,
  openDialog,
  tagFields,
  tagsOf,
} from "../lib/form.js";
import { bytes, time } from "../lib/format.js";
import { nowMs, server, session } from "../lib/session.js";
import {
  actions,
  badge,
  button,
  card,
  codeBlock,
  copyField,
  empty,
  facts,
  iconButton,
  link,
  muted,
  notice,
  pageHeader,
  panel,
  table,
  toast,
} from "../lib/widgets.js";
import { list } from "../lib/xml.js";
import { download, fileName, folderLinks, listPage, openObject, undelete } from "./objects.js";

const TEXT_PREVIEW_BYTES = 128 << 10;
const IMAGE_PREVIEW_BYTES_MAX = 64 << 20;
const PREVIEW_SECONDS = 3600;
const RESTORE_POLL_MS = 2000;
const ARCHIVE_CLASSES = ["GLACIER", "DEEP_ARCHIVE"];
export const ENCRYPTION_HEADERS = ["x-amz-server-side-encryption", "x-amz-server-side-encryption-aws-kms-key-id"];
const LINK_LIFETIMES = [
  [900, "15 minutes"],
  [3600, "1 hour"],
  [86_400, "1 day"],
  [604_800, "7 days"],
];
const MEDIA_EXTENSIONS = {
  img: /\.(avif|gif|jpe?g|png|webp)$/i,
  video: /\.(mp4|webm)$/i,
  audio: /\.(flac|mp3|ogg|wav)$/i,
};

/** Returns the object's headers. Browsers decode them as Latin-1, but metadata is usually UTF-8. */
export async function head(target) {
  const lines = (await s3Request("HEAD", target)).getAllResponseHeaders();
  const text = new TextDecoder().decode(Uint8Array.from(lines, (letter) => letter.charCodeAt(0)));
  return Object.fromEntries(Array.from(text.matchAll(/^([^:\r\n]+): ?(.*)$/gm), ([, name, value]) => [name, value]));
}

function isArchived(headers) {
  const isRestored = headers["x-amz-restore"]?.includes('ongoing-request="false"');
  return ARCHIVE_CLASSES.includes(headers["x-amz-storage-class"]) && !isRestored;
}

const noPreview = (...reason) => empty("file", "No preview", ...reason);

export async function preview(target, headers) {
  const type = headers["content-type"] ?? "";
  const size = Number(headers["content-length"]);
  if (size === 0) return noPreview("This object is empty.");
  const uncached = { "response-cache-control": "no-store" };
  const tag =
    { image: "img", video: "video", audio: "audio" }[type.split("/")[0]] ??
    Object.keys(MEDIA_EXTENSIONS).find((name) => MEDIA_EXTENSIONS[name].test(target.key));
  if (tag === "img" && size > IMAGE_PREVIEW_BYTES_MAX) return noPreview("This image is too large.");
  if (typeof tag === "string") {
    const onerror = () => fill(frame, noPreview("This browser cannot show the object."));
    const kind =
      tag === "img" ? { alt: `Preview of ${fileName(target.key)}` } : { controls: true, preload: "metadata" };
    const frame = h("div.preview", h(tag, { src: presignedUrl(target, PREVIEW_SECONDS, uncached), onerror, ...kind }));
    return frame;
  }
  if (type === "application/pdf" || /\.pdf$/i.test(target.key)) {
    const asPdf = { "response-content-type": "application/pdf", "response-content-disposition": "inline" };
    return empty(
      "file",
      "PDF document",
      button("Open in a new tab", () => openObject(target, asPdf), { icon: "share" }),
    );
  }
  if (headers["content-encoding"]) return noPreview("This object is compressed.");
  const { responseText } = await s3Request("GET", target, {
    query: { ...uncached, "response-content-type": "text/plain; charset=utf-8" },
    headers: { range: `bytes=0-${TEXT_PREVIEW_BYTES - 1}` },
  });
  // The range may end inside a character, so the last one is not examined.
  if (/[\0-\x08\ufffd]/.test(responseText.slice(0, -1))) return noPreview("This object is not text.");
  return [
    codeBlock(responseText),
    size > TEXT_PREVIEW_BYTES && muted(`Showing the first ${bytes(TEXT_PREVIEW_BYTES)}.`),
  ];
}

export function details({ key, versionId }, headers) {
  const metadata = Object.entries(headers).filter(([name]) => name.startsWith("x-amz-meta-"));
  const quotedDate = (name) => headers[name]?.match(/expiry-date="([^"]+)"/)?.[1];
  const [expires, restoredUntil] = [quotedDate("x-amz-expiration"), quotedDate("x-amz-restore")];
  const version = versionId ?? headers["x-amz-version-id"];
  return facts([
    ["Key", h("code", key)],
    ["Size", bytes(Number(headers["content-length"]))],
    ["Modified", time(headers["last-modified"])],
    ["Content type", headers["content-type"]],
    ["Storage class", headers["x-amz-storage-class"] ?? "STANDARD"],
    ["Restored until", restoredUntil && time(restoredUntil)],
    ["Encryption", headers["x-amz-server-side-encryption"] ?? "None"],
    ["Replication", headers["x-amz-replication-status"]],
    ["Expires", expires && time(expires)],
    ["ETag", h("code", headers.etag?.replaceAll('"', ""))],
    ["Version", version && h("code", version)],
    ...metadata.map(([name, value]) => [name.slice("x-amz-meta-".length), value]),
  ]);
}

function share(target) {
  const result = h("div.panel");
  const show = (seconds) => {
    const endMs = Math.min(nowMs() + 1000 * seconds, session.token ? session.expiresMs : Infinity);
    const url = presignedUrl(target, seconds, {}, server.s3Url);
    fill(result, copyField("Link", url), muted(`Anyone who has this link can read the object until ${time(endMs)}.`));
  };
  show(3600);
  const isLoopback = /^(localhost|127\.|\[::1\])/.test(new URL(server.s3Url ?? location.href).hostname);
  const onchange = (event) => show(Number(event.target.value));
  openDialog(`Share ${fileName(target.key)}`, () => [
    field("seconds", "Valid for", { options: LINK_LIFETIMES, value: 3600, onchange }),
    result,
    isLoopback && notice("warning", "This link works only on this machine, because it has a loopback address."),
    !server.s3Url && muted("Recipients must be able to reach this console. They need not sign in."),
  ]);
}

/** Reloads the page's content once a restore has finished, unless the user has left. */
function restoreProgress(target, reload) {
  const element = notice("neutral", "This object is being restored.");
  const watch = async () => {
    for (await sleep(RESTORE_POLL_MS); element.isConnected; await sleep(RESTORE_POLL_MS)) {
      if (!isArchived(await head(target))) return;
    }
  };
  watch()
    .catch(() => {})
    .then(() => element.isConnected && reload());
  return element;
}

function archiveNotice(target, headers, reload) {
  if (headers["x-amz-restore"]) return restoreProgress(target, reload);
  const submit = ({ days }) => s3("POST", target, { query: { restore: "" }, xml: ["RestoreRequest", { Days: days }] });
  const restore = () =>
    formDialog(
      { title: "Restore from archive", label: "Restore", submit, then: reload, done: "Restore requested" },
      field("days", "Days to keep it readable", { type: "number", min: 1, value: 7, required: true }),
    );
  const text = `This object is archived in ${headers["x-amz-storage-class"]}, and cannot be read until it is restored. `;
  return notice("warning", text, button("Restore", restore));
}

export async function tagForm(target) {
  const tags = list((await getConfig(target, "tagging")).TagSet?.Tag);
  const submit = (values) => {
    const Tag = tagsOf(values);
    return putConfig(target, "tagging", "Tagging", Tag.length > 0 ? { TagSet: { Tag } } : null);
  };
  return form({ label: "Save tags", submit, done: "Tags saved" }, tagFields(tags));
}

function lockCard(target, headers, reload) {
  const mode = headers["x-amz-object-lock-mode"];
  const until = headers["x-amz-object-lock-retain-until-date"];
  const isHeld = headers["x-amz-object-lock-legal-hold"] === "ON";
  const toggleHold = async () => {
    await putConfig(target, "legal-hold", "LegalHold", { Status: isHeld ? "OFF" : "ON" });
    await reload();
  };
  const submit = (values) => {
    const content = values.mode ? { Mode: values.mode, RetainUntilDate: new Date(values.until || NaN).toJSON() } : {};
    if (content.RetainUntilDate === null) throw new Error("Enter the end of the retention period.");
    return s3("PUT", target, { query: { retention: "" }, xml: ["Retention", content], headers: bypassHeader(values) });
  };
  const localTime = (date) => new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
  const options = [
    ["", "None"],
    ["GOVERNANCE", "Governance"],
    ["COMPLIANCE", "Compliance"],
  ];
  const editRetention = () =>
    formDialog(
      { title: "Retention", submit, then: reload, done: "Retention saved" },
      fieldRow(
        field("mode", "Mode", { options, value: mode ?? "GOVERNANCE" }),
        field("until", "Retain until", { type: "datetime-local", value: until && localTime(new Date(until)) }),
      ),
      notice("warning", "In compliance mode, nobody can shorten the period or delete this version, not even root."),
      mode === "GOVERNANCE" && bypassField(),
    );
  return card(
    { title: "Object lock" },
    facts([
      ["Retention", mode ? `${mode} until ${time(until)}` : "None"],
      ["Legal hold", isHeld ? badge("On", "warning") : "Off"],
    ]),
    actions(button("Edit retention", editRetention), button(isHeld ? "Release hold" : "Place hold", toggleHold)),
  );
}

const bypassField = () => checkbox("bypass", "Bypass governance retention", false);
const bypassHeader = ({ bypass }) => (bypass ? { "x-amz-bypass-governance-retention": "true" } : {});

function versionControls(target, entry, hasLock, reload) {
  const { bucket, key } = target;
  const version = { bucket, key, versionId: entry.versionId };
  const makeCurrent = async () => {
    const source = `${bucket}/${encodeKey(key)}?versionId=${entry.versionId}`;
    // A copy is not encrypted like its source unless the request says so.
    const encryption = Object.entries(await head(version)).filter(([name]) => ENCRYPTION_HEADERS.includes(name));
    await s3("PUT", { bucket, key }, { headers: { ...Object.fromEntries(encryption), "x-amz-copy-source": source } });
    toast("Copied this version to a new current version");
    await reload();
  };
  const remove = () => {
    const submit = (values) => s3("DELETE", version, { headers: bypassHeader(values) });
    const then = target.versionId === entry.versionId ? () => navigate(["buckets", bucket, "object"], { key }) : reload;
    const text = `The version of ${time(entry.modified)} will be removed permanently.`;
    confirmDialog(
      { title: "Delete this version?", text, submit, then, done: "Version deleted" },
      hasLock && bypassField(),
    );
  };
  return actions(
    !entry.isLatest && !entry.isDeleteMarker && button("Make current", makeCurrent),
    !entry.isDeleteMarker && iconButton("Download version", "download", () => download(version)),
    iconButton("Delete version", "trash", remove),
  );
}

function versionsCard(target, versions, hasLock, reload) {
  const { bucket, key } = target;
  const describe = ({ versionId, modified, isLatest, isDeleteMarker }) =>
    h(
      "div.inline",
      isDeleteMarker
        ? time(modified)
        : link(time(modified), ["buckets", bucket, "object"], { key, version: versionId }),
      isLatest && badge("Current", "good"),
      isDeleteMarker && badge("Delete marker", "warning"),
    );
  const columns = [
    ["Modified", describe],
    ["Version", (entry) => h("code", entry.versionId), "optional"],
    ["Size", (entry) => bytes(entry.size), "number optional"],
    ["", (entry) => versionControls(target, entry, hasLock, reload), "controls"],
  ];
  const subtitle = versions.length === 1000 && "The newest 1,000 are listed.";
  return card({ title: "Versions", subtitle }, table(columns, versions));
}

async function loadVersions({ bucket, key }) {
  const { entries } = await unless([403], listPage(bucket, true, { prefix: key }), { entries: [] });
  const newestFirst = (a, b) => b.isLatest - a.isLatest || Date.parse(b.modified) - Date.parse(a.modified);
  return entries.filter((entry) => entry.key === key).sort(newestFirst);
}

function missing(target, versions, reload) {
  if (target.versionId || !versions[0]?.isDeleteMarker) return card({}, empty("search", "This object does not exist"));
  const restore = () => undelete(target.bucket, target.key).then(reload);
  return notice("warning", "This object is deleted, but its versions remain. ", button("Undelete", restore));
}

async function content(target, reload) {
  const [headers, versions, lock] = await Promise.all([
    unless([404, 405], head(target)),
    loadVersions(target),
    unless([403], getConfig({ bucket: target.bucket }, "object-lock"), {}),
  ]);
  const hasLock = Boolean(
    lock.ObjectLockEnabled || headers?.["x-amz-object-lock-mode"] || headers?.["x-amz-object-lock-legal-hold"],
  );
  const history =
    versions.some((entry) => entry.versionId !== "null") && versionsCard(target, versions, hasLock, reload);
  if (!headers) return [missing(target, versions, reload), history];
  return [
    target.versionId && notice("neutral", `You are viewing the version of ${time(headers["last-modified"])}.`),
    isArchived(headers) && archiveNotice(target, headers, reload),
    h(
      "div.columns.wide-first",
      h(
        "div.panel",
        card(
          { title: "Preview" },
          isArchived(headers)
            ? noPreview("This object is archived. Restore it to read it.")
            : panel(() => preview(target, headers)),
        ),
        card(
          { title: "Tags" },
          panel(() => tagForm(target)),
        ),
      ),
      h(
        "div.panel",
        card({ title: "Details" }, details(target, headers)),
        hasLock && lockCard(target, headers, reload),
      ),
    ),
    history,
  ];
}

export function objectPage({ path: [bucket], query: { key, version } }) {
  if (!key) throw new Error("This address names no object.");
  const target = { bucket, key, versionId: version };
  const remove = () =>
    confirmDialog({
      title: `Delete ${fileName(key)}?`,
      text: "It can be restored only if the bucket has versioning, an undelete window, or a snapshot with it.",
      submit: () => s3("DELETE", { bucket, key }),
      then: () => navigate(["buckets", bucket], { prefix: key.slice(0, key.lastIndexOf("/") + 1) }),
      done: "Deleted",
    });
  const buttons = [
    !version && button("Delete", remove, { icon: "trash" }),
    button("Share", () => share(target), { icon: "share" }),
    button("Download", () => download(target), { kind: "primary", icon: "download" }),
  ];
  const trail = [link("Buckets", ["buckets"]), folderLinks(bucket, key)];
  return [pageHeader({ title: fileName(key), trail, buttons }), panel((reload) => content(target, reload))];
}
