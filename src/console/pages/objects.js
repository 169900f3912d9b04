// The object browser: listing, prefix search, uploads, deletion and undeletion.

import { presignedUrl, s3, s3Request } from "../lib/api.js";
import { fill, h, href, navigate } from "../lib/dom.js";
import { confirmDialog, field, formDialog } from "../lib/form.js";
import { bytes, count, time } from "../lib/format.js";
import { encode } from "../lib/sigv4.js";
import { droppedFiles, enqueueUploads, uploadEvents } from "../lib/uploads.js";
import {
  actions,
  badge,
  button,
  card,
  empty,
  iconButton,
  link,
  muted,
  namedLink,
  panel,
  table,
  toast,
} from "../lib/widgets.js";
import { fromXml, list } from "../lib/xml.js";
import { bucketHeader } from "./buckets.js";
import { downloadFolderDialog, moveFolderDialog } from "./folders.js";
import { undoDialog } from "./undo.js";

const PAGE_KEYS = 200;
const BATCH_KEYS_MAX = 1000;
const DOWNLOAD_SECONDS = 300;
const ENTRY_ELEMENTS = ["Contents", "Version", "DeleteMarker"];

const decodeKey = (text) => decodeURIComponent(text.replaceAll("+", " "));
const folderOf = (key) => key.slice(0, key.lastIndexOf("/") + 1);
export const fileName = (key) => key.split("/").findLast(Boolean) ?? key;

function entryOf(node) {
  const [element, isDeleteMarker] = [fromXml(node), node.localName === "DeleteMarker"];
  return {
    key: decodeKey(element.Key),
    versionId: element.VersionId,
    isLatest: element.IsLatest !== "false",
    size: isDeleteMarker ? undefined : Number(element.Size),
    modified: element.LastModified,
    storageClass: element.StorageClass,
    isDeleteMarker,
  };
}

/** Lists one page of objects or versions. `next` holds the parameters of the following page. */
export async function listPage(bucket, withVersions, parameters) {
  const kind = withVersions ? { versions: "" } : { "list-type": 2 };
  const response = await s3Request("GET", { bucket }, { query: { ...kind, "encoding-type": "url", ...parameters } });
  const root = response.responseXML.documentElement;
  const page = fromXml(root);
  const next = withVersions
    ? { "key-marker": decodeKey(page.NextKeyMarker ?? ""), "version-id-marker": page.NextVersionIdMarker || undefined }
    : { "continuation-token": page.NextContinuationToken };
  return {
    folders: list(page.CommonPrefixes).map(({ Prefix }) => ({ key: decodeKey(Prefix), isFolder: true })),
    entries: [...root.children].filter((node) => ENTRY_ELEMENTS.includes(node.localName)).map(entryOf),
    next: page.IsTruncated === "true" ? next : null,
  };
}

/** Deletes `{ key, versionId }` entries, and throws if any remains. */
export async function deleteEntries(bucket, entries) {
  for (let start = 0; start < entries.length; start += BATCH_KEYS_MAX) {
    const batch = entries.slice(start, start + BATCH_KEYS_MAX);
    const content = { Quiet: true, Object: batch.map(({ key, versionId }) => ({ Key: key, VersionId: versionId })) };
    const errors = list((await s3("POST", { bucket }, { query: { delete: "" }, xml: ["Delete", content] })).Error);
    if (errors.length > 0) {
      throw new Error(`Cannot delete ${count(errors.length, "object")}. ${errors[0].Key}: ${errors[0].Message}`);
    }
  }
}

/** Deletes all objects below a prefix, or all their versions. */
export async function deletePrefix(bucket, prefix, withVersions) {
  for (let next = {}; next;) {
    const page = await listPage(bucket, withVersions, { prefix, ...next });
    await deleteEntries(bucket, page.entries);
    next = page.next;
  }
}

/** Removes the delete markers on top of a key's newest version. */
export async function undelete(bucket, key) {
  for (;;) {
    const { entries } = await listPage(bucket, true, { prefix: key });
    const versions = entries.filter((entry) => entry.key === key);
    const marker = versions.find((entry) => entry.isLatest && entry.isDeleteMarker);
    if (!marker) return;
    if (versions.every((entry) => entry.isDeleteMarker)) throw new Error("No earlier version of this object remains.");
    await s3("DELETE", { bucket, key, versionId: marker.versionId });
  }
}

/** Opens a presigned URL. The server confines it to a sandbox, and it gets no reference to this page. */
export function openObject(target, parameters) {
  open(presignedUrl(target, DOWNLOAD_SECONDS, parameters), "_blank", "noopener");
}

export function download(target) {
  openObject(target, {
    "response-content-disposition": `attachment; filename*=UTF-8''${encode(fileName(target.key))}`,
  });
}

/** Returns links to the bucket and to each folder above `key`. `route` is the page that lists them. */
export function folderLinks(bucket, key, query = {}, route = ["buckets", bucket]) {
  const names = key.split("/").slice(0, -1);
  const folderLink = (name, i) =>
    link(name || "(empty)", route, { ...query, prefix: `${names.slice(0, i + 1).join("/")}/` });
  return [link(bucket, route, query), ...names.map(folderLink)];
}

export class ObjectBrowser {
  /** The rows that are loaded, and the parameters of the next page. */
  rows = [];
  next = null;
  selected = new Set();

  /**
   * `snapshot` makes the browser read-only. It has the snapshot's `name`, the `route` of its page,
   * and a function that returns the `controls` of a row. `bucket` is then its alias.
   */
  constructor(bucket, /** @type {Options} */ { prefix = "", deleted }, snapshot = null) {
    this.bucket = bucket;
    this.snapshot = snapshot;
    this.route = snapshot?.route ?? ["buckets", bucket];
    this.prefix = prefix;
    this.folder = folderOf(prefix);
    this.showsDeleted = Boolean(deleted);
    this.deleteButton = button("Delete", () => this.confirmDeletion(), { icon: "trash", hidden: true });
    this.listing = panel(() => this.loadFirstPage());
  }

  /** The query parameters that links to other folders keep. */
  get view() {
    return { deleted: this.showsDeleted && "1" };
  }

  async fetchRows(marker) {
    const parameters = { prefix: this.prefix, delimiter: "/", "max-keys": PAGE_KEYS, ...marker };
    const { folders, entries, next } = await listPage(this.bucket, this.showsDeleted, parameters);
    // An empty object with the folder's own name only keeps the folder in existence.
    const objects = entries.filter((entry) => entry.isLatest && (entry.key !== this.folder || entry.size > 0));
    return { rows: [...folders, ...objects.sort((a, b) => (a.key < b.key ? -1 : 1))], next };
  }

  async loadFirstPage() {
    const prefix = this.prefix;
    try {
      const page = await this.fetchRows({});
      if (prefix === this.prefix) Object.assign(this, page);
    } catch (error) {
      if (error.status !== 403) throw error;
      return empty(
        "lock",
        "Access denied",
        "You may not list this folder. If you have access to another one, enter its path above.",
      );
    } finally {
      this.select(this.selected, false);
    }
    this.content = h("div.panel");
    return this.draw();
  }

  async loadMore() {
    const { content } = this;
    const { rows, next } = await this.fetchRows(this.next);
    if (content !== this.content) return;
    const firstNew = this.rows.length;
    Object.assign(this, { rows: [...this.rows, ...rows], next });
    this.draw().querySelectorAll("tbody a")[firstNew]?.focus();
  }

  select(rows, isSelected) {
    for (const row of [...rows]) this.selected[isSelected ? "add" : "delete"](row);
    this.deleteButton.hidden = this.selected.size === 0;
  }

  nameCell({ key, isFolder, isDeleteMarker, storageClass }) {
    const name = key.slice(this.folder.length) || key;
    if (isFolder) return namedLink("folder", name, this.route, { ...this.view, prefix: key });
    return h(
      "div.inline",
      namedLink("file", name, this.snapshot ? this.route : [...this.route, "object"], { key }),
      isDeleteMarker && badge("Deleted", "warning"),
      storageClass && storageClass !== "STANDARD" && badge(storageClass),
    );
  }

  controlsCell({ key, isFolder, isDeleteMarker }) {
    if (isFolder)
      return actions(
        iconButton(`Move ${fileName(key)}`, "edit", () => moveFolderDialog(this.bucket, key, this.listing.reload)),
        iconButton(`Download ${fileName(key)}`, "download", () => downloadFolderDialog(this.bucket, key)),
      );
    if (!isDeleteMarker)
      return iconButton(`Download ${fileName(key)}`, "download", () => download({ bucket: this.bucket, key }));
    return button("Undelete", async () => {
      await undelete(this.bucket, key);
      toast(`Restored ${fileName(key)}`);
      await this.listing.reload();
    });
  }

  draw() {
    const selectable = this.rows.filter((row) => !row.isDeleteMarker);
    const selector = (label, rows, then) => {
      const checked = rows.length > 0 && rows.every((row) => this.selected.has(row));
      const onchange = (event) => {
        this.select(rows, event.target.checked);
        then?.();
      };
      return h("input", { type: "checkbox", "aria-label": label, checked, onchange });
    };
    const selectAll = selector("Select all", selectable, () => this.draw().querySelector("input").focus());
    const selectOne = (row) => !row.isDeleteMarker && selector(`Select ${fileName(row.key)}`, [row]);
    const columns = [
      !this.snapshot && [selectAll, selectOne, "selector"],
      ["Name", (row) => this.nameCell(row)],
      ["Size", (row) => bytes(row.size), "number"],
      ["Modified", (row) => time(row.modified), "number optional"],
      ["", this.snapshot?.controls ?? ((row) => this.controlsCell(row)), "controls"],
    ];
    const advice = this.showsDeleted
      ? "Only versions are shown. Choose Undo changes to get back what an undelete window keeps."
      : "Drop files or folders on this page, or choose Upload.";
    const emptyFolder = this.snapshot
      ? empty("folder", "The snapshot has nothing here")
      : empty("upload", "Nothing here yet", advice);
    const nothing = this.prefix === this.folder ? emptyFolder : empty("search", "No name starts with this prefix");
    const more =
      this.next &&
      actions(
        button("Load more", () => this.loadMore()),
        muted(`${count(this.rows.length, "item")} shown`),
      );
    return fill(this.content, table(columns, this.rows, !this.next && nothing), more);
  }

  confirmDeletion() {
    const rows = [...this.selected];
    const folders = rows.filter((row) => row.isFolder);
    const submit = async () => {
      try {
        await deleteEntries(
          this.bucket,
          rows.filter((row) => !row.isFolder).map(({ key }) => ({ key })),
        );
        for (const { key } of folders) await deletePrefix(this.bucket, key, false);
      } finally {
        this.listing.reload();
      }
    };
    const contents = folders.length > 0 ? `This includes everything in ${count(folders.length, "folder")}. ` : "";
    const text = `${contents}Only versioning, an undelete window or a snapshot can bring deleted objects back.`;
    confirmDialog({ title: `Delete ${count(rows.length, "item")}?`, text, submit, done: "Deleted" });
  }

  upload(files) {
    const uploads = files.map(({ path, file }) => ({ bucket: this.bucket, key: this.folder + path, file }));
    const listed = new Set(this.rows.filter((row) => !row.isDeleteMarker).map((row) => row.key));
    const existing = uploads.filter(({ key }) => listed.has(key));
    const submit = () => enqueueUploads(uploads);
    if (existing.length > 0) {
      const text = `${fileName(existing[0].key)} already exists. Without versioning or history, it will be lost.`;
      confirmDialog({ title: `Replace ${count(existing.length, "object")}?`, label: "Replace", text, submit });
    } else if (uploads.length > 0) {
      submit();
    }
  }

  createFolder() {
    const submit = ({ name }) => s3("PUT", { bucket: this.bucket, key: `${this.folder}${name}/` });
    formDialog(
      { title: "Create folder", label: "Create", submit, then: this.listing.reload },
      field("name", "Name", { required: true, pattern: "[^\\/]+" }),
    );
  }

  search(text) {
    const prefix = this.folder + text;
    if (text.includes("/")) return navigate(this.route, { ...this.view, prefix });
    this.prefix = prefix;
    history.replaceState(null, "", href(this.route, { ...this.view, prefix }));
    this.listing.reload();
  }

  toolbar(signal) {
    const label = "Search by prefix";
    let timer;
    const oninput = ({ target }) => {
      clearTimeout(timer);
      // A path opens another folder, so it waits for Enter.
      if (!target.value.includes("/")) timer = setTimeout(() => signal.aborted || this.search(target.value), 250);
    };
    const onkeydown = ({ key, target }) => key === "Enter" && this.search(target.value);
    const value = this.prefix.slice(this.folder.length);
    const onchange = ({ target }) => navigate(this.route, { deleted: target.checked && "1", prefix: this.prefix });
    const folders = folderLinks(this.snapshot?.name ?? this.bucket, this.folder, this.view, this.route);
    return h(
      "div.toolbar",
      h("nav.trail", { "aria-label": "Folders" }, folders),
      !this.snapshot && [
        this.deleteButton,
        field("deleted", "Show deleted", { type: "checkbox", value: this.showsDeleted, onchange }),
      ],
      h("input", {
        type: "search",
        placeholder: label,
        "aria-label": label,
        autocapitalize: "off",
        value,
        oninput,
        onkeydown,
      }),
    );
  }
}

function acceptDrops(zone, browser, signal) {
  const listen = (type, listener) => document.addEventListener(type, listener, { signal });
  listen("dragover", (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault();
    zone.classList.add("dropping");
  });
  listen("dragleave", () => zone.classList.remove("dropping"));
  listen("drop", (event) => {
    if (!event.dataTransfer.types.includes("Files")) return;
    event.preventDefault();
    zone.classList.remove("dropping");
    droppedFiles(event.dataTransfer).then(
      (files) => browser.upload(files),
      (error) => toast(error.message, "bad"),
    );
  });
}

export function objectsPage({ path: [bucket], query, signal }) {
  const browser = new ObjectBrowser(bucket, query);
  const onchange = () => {
    browser.upload(Array.from(picker.files, (file) => ({ path: file.name, file })));
    picker.value = "";
  };
  const picker = h("input", { type: "file", multiple: true, hidden: true, onchange });
  const content = card({}, browser.toolbar(signal), browser.listing);
  acceptDrops(content, browser, signal);
  uploadEvents.addEventListener("idle", browser.listing.reload, { signal });
  const buttons = [
    button("Undo changes", () => undoDialog(bucket, browser.folder, browser.listing.reload)),
    button("Create folder", () => browser.createFolder(), { icon: "folder" }),
    button("Upload", () => picker.click(), { kind: "primary", icon: "upload" }),
  ];
  return [bucketHeader(bucket, "Objects", buttons), content, picker];
}
